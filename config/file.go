package config

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// configFilePath returns the value of --config, or else of PARALLAX_CONFIG. It looks at the raw
// arguments because the file must be read before the flags and the environment are applied.
func configFilePath(flags *pflag.FlagSet, environ []string) string {
	if flag := flags.Lookup(configFileOption); flag != nil { // not every command has this flag
		if raw, ok := flag.Value.(*deferredParseFlag); ok && len(raw.args) > 0 {
			return raw.args[len(raw.args)-1]
		}
	}
	path, _ := LookupEnv(environ, envVarName(configFileOption))
	return path
}

// unquotedStarPattern matches a value such as * or *.example.com, which YAML takes for an alias.
var unquotedStarPattern = regexp.MustCompile(`(?m)^[^#\n]*[ \[,]\*(\W|$)`)

// readFile applies the YAML file at path. It does nothing if path is empty.
func (l *loader) readFile(path string) {
	if path == "" {
		return
	}
	l.currentSource = sourceFile

	const maxFileSize = 1 << 20
	data, info, err := safefile.Read(path, maxFileSize)
	if err != nil {
		// Only Load looks at fileTimeoutErr. The other commands report the validation error below.
		if errors.Is(err, safefile.ErrTimeout) {
			l.fileTimeoutErr = fmt.Errorf("--%s: cannot read the configuration file %s: %w",
				configFileOption, path, err)
		}
		l.addError("--"+configFileOption, fmt.Errorf("cannot read the configuration file %s: %w; check the path "+
			"and its permissions", path, err))
		return
	}

	// The file decides where credentials are sent, so root must not obey a file that an ordinary
	// user can edit.
	if err := trust.CheckConfigIfRoot(path, info); err != nil {
		if errors.Is(err, trust.ErrUntrusted) {
			// The error suggests another path, but the service's file has to stay where it is. The runbook
			// has the chown command. Don't suggest it here, because another service may depend on this path.
			err = fmt.Errorf(`%w; if this is the file of parallax.service, see "parallax runbook proxy-down"`, err)
		}
		l.addError("--"+configFileOption, err)
		return
	}

	var document yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	switch err := decoder.Decode(&document); {
	case err != nil && !errors.Is(err, io.EOF):
		if unquotedStarPattern.Match(data) {
			err = fmt.Errorf(`%w; put a value that starts with * in quotes, as in "*"`, err)
		}
		l.addError(path, fmt.Errorf("the configuration file is not valid YAML: %w", err))
		return
	case err != nil || document.Content[0].Kind != yaml.MappingNode:
		// The file is empty or has only comments (io.EOF), or it holds a scalar or a list.
		l.addError(path, errors.New("the configuration file contains no options; write one \"name: value\" pair "+
			"per line, or {} to use the defaults"))
		return
	case !errors.Is(decoder.Decode(new(yaml.Node)), io.EOF):
		// Options after a "---" line would be silently ignored. Continue with the first document to
		// report its mistakes too.
		l.addError(path, errors.New("the configuration file contains more than one YAML document; merge them "+
			"into one"))
	}

	seen := map[string]bool{}
	nodes := document.Content[0].Content // alternating keys and values
	for i := 0; i+1 < len(nodes); i += 2 {
		key, value := nodes[i], resolveAlias(nodes[i+1])
		location := fmt.Sprintf("%s:%d", path, key.Line)
		switch option := l.options.Lookup(key.Value); {
		case option == nil:
			l.addUnknownOptionError(location, key.Value, fmt.Errorf("unknown option %s%s",
				endpoint.QuoteRedacted(key.Value), l.suggestionSuffix(key.Value, identity)))
		case option.Name == configFileOption:
			l.addError(location, errors.New(`the "config" option cannot be set in a configuration file; remove it`))
		case option.Name == passwordOption, option.Name == "user" && strings.Contains(value.Value, ":"):
			// The file may be readable by everyone; see passwordOption.
			l.markSet(location, option, errors.New(
				"the configuration file must not contain a password; store it in a separate file and set "+
					"password-file"))
		case seen[option.Name]:
			l.addError(location, fmt.Errorf("option %q is set more than once; remove the duplicate", option.Name))
		default:
			seen[option.Name] = true
			l.markSet(location+": "+option.Name, option, setFromYAML(option.Value, value))
		}
	}
}

// setFromYAML sets value from a YAML scalar, or from a sequence if value is a
// list. It passes on the literal text and ignores YAML's own types, so that
// 0600, 24h and 1e3 are parsed exactly as they would be in a flag.
func setFromYAML(value pflag.Value, node *yaml.Node) error {
	list, isList := value.(pflag.SliceValue)
	isSequence := isList && node.Kind == yaml.SequenceNode
	items := []*yaml.Node{node}
	if isSequence {
		items = node.Content
	}

	var texts []string
	for _, item := range items {
		item = resolveAlias(item)
		if item.Kind != yaml.ScalarNode || item.ShortTag() == "!!null" {
			return fmt.Errorf("expected a value of type %s; set one or remove the option", value.Type())
		}
		texts = append(texts, item.Value)
	}

	if isSequence {
		return list.Replace(texts)
	}
	return value.Set(texts[0])
}

// resolveAlias returns the node that an alias such as *name refers to, or else node itself.
func resolveAlias(node *yaml.Node) *yaml.Node { return cmp.Or(node.Alias, node) }
