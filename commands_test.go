package parallax

import (
	"cmp"
	"go/ast"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// commandsDoc lists every command that Parallax or its documentation tells users
// to run and that changes or deletes something. For each, it records when the
// command is safe and how it is tested.
const commandsDoc = "docs/design/commands.md"

// mutatingCommandPatterns match commands that change or delete something, and
// sentences that ask the user to do so by hand. The groups of a match, joined
// with spaces, form the command's name in commandsDoc.
var mutatingCommandPatterns = []*regexp.Regexp{
	regexp.MustCompile(`\b(member (?:add|remove|promote|update)|move-leader|snapshot restore|alarm disarm|` +
		`lease (?:grant|revoke|keep-alive)|auth (?:enable|disable)|user (?:add|delete|passwd|grant-role|revoke-role)|` +
		`role (?:add|delete|grant-permission|revoke-permission))\b`),
	regexp.MustCompile(`(--force-new-cluster|--cluster-reset|cluster-restore\.sh|restore-backup)\b`),
	regexp.MustCompile(`\betcd(?:ct|ut)l\b[^|;&]* ` +
		`(put|del|txn|compaction|defrag|make-mirror|elect|lock|migrate|downgrade)\b`),
	regexp.MustCompile(`\b(systemctl (?:start|stop|restart|reload|enable|disable|mask|kill|daemon-reload))\b`),
	regexp.MustCompile(`(?:^|[;&|#(] *|\bsudo )(mv|rm|cp|ln|dd|truncate|chmod|chown|install|kill|pkill|tee) [^ ]`),
	regexp.MustCompile(`\b(crictl (?:stop|rm)|kubeadm (?:init|join|reset|upgrade|certs renew)|images import|` +
		`skopeo copy)`),
	regexp.MustCompile(`\b(kubectl|talosctl|docker|podman|helm|nerdctl)\b[^|;&]*? ` +
		`(apply|create|delete|edit|patch|label|` +
		`annotate|scale|drain|cordon|replace|rollout|reset|bootstrap|run|install|uninstall|upgrade)\b`),
	regexp.MustCompile(`\b((?:[Dd]elete|[Ee]mpty|[Ww]ipe|[Rr]emove|[Rr]eplace|[Mm]ove|[Ss]tart|[Ss]top|[Rr]estart|` +
		`[Rr]estore|[Dd]isarm) (?:it|its|the|that|Parallax))\b`),
	// The colon marks a repair step, as opposed to a cross-reference in the runbook.
	regexp.MustCompile(`: (parallax runbook (?:replace|restore))\b`),
}

// userFacingGlobs match the files, other than Go source, in which users can find
// commands: documents, the status page, manifests, alerts and systemd units.
var userFacingGlobs = []string{
	"*.md", "docs/*.md", "docs/reference/*.md", "internal/server/statuspage/assets/*", "deploy/*/*", "deploy/*/*/*",
}

// exemptDocs match userFacingGlobs, but either contain no instructions for
// users or are generated from string literals, which are searched anyway.
var exemptDocs = []string{"CHANGELOG.md", "CONTRIBUTING.md", "docs/reference/commands.md"}

// inlineCodePattern matches inline code in Markdown.
var inlineCodePattern = regexp.MustCompile("`[^`\n]+`")

// A printedCommand is an occurrence of a mutating command in text for users.
type printedCommand struct {
	location string // a file path, followed by "#Heading" for Markdown
	name     string // for example, "member remove"
}

// A commandSet is a set of occurrences of mutating commands.
type commandSet map[printedCommand]bool

// addMatches adds the mutating commands that occur in text to s.
func (s commandSet) addMatches(location, text string) {
	for _, pattern := range mutatingCommandPatterns {
		for _, match := range pattern.FindAllStringSubmatch(text, -1) {
			name := strings.ToLower(strings.Join(match[1:], " "))
			s[printedCommand{location, name}] = true
		}
	}
}

// addFromFile adds the mutating commands in a file to s. In Markdown, only code
// is searched, and each section counts as a separate location. A section is
// named by the HTML anchor before its heading, or else by the heading.
func (s commandSet) addFromFile(path, content string) {
	if filepath.Ext(path) != ".md" {
		for line := range strings.Lines(content) {
			s.addMatches(path, strings.TrimSpace(line))
		}
		return
	}

	var heading, anchor string
	inFence := false
	for line := range strings.Lines(content) {
		trimmed := strings.TrimSpace(line)
		switch {
		case strings.HasPrefix(trimmed, "```"):
			inFence = !inFence
		case inFence:
			s.addMatches(path+"#"+heading, trimmed)
		case strings.HasPrefix(line, `<a id="`):
			anchor = strings.Split(line, `"`)[1]
		case strings.HasPrefix(line, "#"):
			heading = cmp.Or(anchor, strings.TrimLeft(trimmed, "# "))
			anchor = ""
		default:
			for _, code := range inlineCodePattern.FindAllString(line, -1) {
				s.addMatches(path+"#"+heading, strings.Trim(code, "` "))
			}
		}
	}
}

// findPrintedCommands returns the mutating commands in the product's string
// literals and in the files that match userFacingGlobs.
func findPrintedCommands(t *testing.T) commandSet {
	found := commandSet{}
	for path, file := range parseProductSources(t) {
		ast.Inspect(file, func(node ast.Node) bool {
			if literal, ok := node.(*ast.BasicLit); ok && literal.Kind == token.STRING {
				text, _ := strconv.Unquote(literal.Value) // the parser has validated the literal
				found.addMatches(path, text)
			}
			return true
		})
	}

	for _, glob := range userFacingGlobs {
		paths, err := filepath.Glob(glob)
		if err != nil || len(paths) == 0 {
			t.Fatalf("no files match %s: %v", glob, err)
		}
		for _, path := range paths {
			if slices.Contains(exemptDocs, path) || strings.Contains(path, "_test.") {
				continue
			}
			if info, err := os.Stat(path); err != nil || info.IsDir() {
				continue
			}
			found.addFromFile(path, readFile(t, path))
		}
	}
	return found
}

// testedByPattern matches the last cell of a row in commandsDoc. The cell names
// the test that runs the command, gives the date and versions of a manual test,
// or notes that the command is not meant to be run. A command may be untested
// only if it needs one of the listed Kubernetes distributions.
var testedByPattern = regexp.MustCompile("^(`|by hand, \\d{4}-\\d\\d-\\d\\d: .*\\d|not an instruction |not run: " +
	"((RKE2|k3s|Talos|OpenShift|kOps)(, | \\|$))+$)")

// readListedCommands returns the commands in the tables of commandsDoc. It also
// checks that each row names its test, and that the named tests exist.
func readListedCommands(t *testing.T) commandSet {
	rowPattern := regexp.MustCompile("(?m)^\\| `.*$")
	codePattern := regexp.MustCompile("`([^`]+)`")
	existingTests := listTestNames(t)

	listed := commandSet{}
	for _, row := range rowPattern.FindAllString(readFile(t, commandsDoc), -1) {
		cells := strings.Split(row, " | ")
		if len(cells) != 4 {
			t.Fatalf("row has %d cells, want 4: %s", len(cells), row)
		}
		names, locations, testedBy := cells[0], cells[1], cells[3]
		for _, name := range codePattern.FindAllStringSubmatch(names, -1) {
			for _, location := range codePattern.FindAllStringSubmatch(locations, -1) {
				listed[printedCommand{location[1], name[1]}] = true
			}
		}

		if !testedByPattern.MatchString(testedBy) {
			t.Errorf("row does not state how the command is tested: %s", row)
		}
		for _, match := range codePattern.FindAllStringSubmatch(testedBy, -1) {
			if test := match[1]; strings.HasPrefix(test, "Test") && !existingTests[test] {
				t.Errorf("%s names %s, which does not exist", commandsDoc, test)
			}
		}
	}
	return listed
}

// Users may paste a printed command during an incident, so every command that
// changes or deletes something needs an entry in commandsDoc.
func TestMutatingCommandsAreDocumented(t *testing.T) {
	listed := readListedCommands(t)
	printed := findPrintedCommands(t)
	for cmd := range printed {
		if !listed[cmd] {
			t.Errorf("%s prints %q, but %s has no entry for it", cmd.location, cmd.name, commandsDoc)
		}
	}
	for cmd := range listed {
		if !printed[cmd] {
			t.Errorf("%s lists %q, but %s does not print it", commandsDoc, cmd.name, cmd.location)
		}
	}
}
