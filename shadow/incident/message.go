package incident

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// String returns the category's name in events and metric labels.
func (c Category) String() string {
	return categoryInfo[c].Name
}

// categoryInfo holds the name and message formats of each Category. The wording
// must not imply that the minority is wrong: in etcd #18667, the minority is
// the member whose state matches the response that the client received.
var categoryInfo = func() []monitor.CounterInfo {
	infos := []monitor.CounterInfo{
		MissingKeys: {
			Name: "missing", Unit: "key",
			MemberFormat: "lacks %s", NoMajorityFormat: "%s that some lack",
		},
		DifferentKeys: {
			Name: "different", Unit: "key",
			MemberFormat: "has other content in %s", NoMajorityFormat: "the content of %s",
		},
		ExtraKeys: {
			Name: "extra", Unit: "key",
			MemberFormat: "has %s that others do not have", NoMajorityFormat: "%s that some have",
		},
		RevisionOnlyKeys: {
			Name: "revisions", Unit: "key",
			MemberFormat: "has %s with other revisions", NoMajorityFormat: "the revisions of %s",
		},
	}
	for _, rule := range monitor.PeriodicRules {
		infos = append(infos, rule.Counter)
	}
	return infos
}()

// maxMembersPerMessage limits the number of members that an event's message
// describes individually.
const maxMembersPerMessage = 3

// formatMessage returns the one-sentence summary of an event. members must be
// sorted by severity, so that the message starts with the worst divergence.
func (t *Tracker) formatMessage(eventType, reason string, members []MemberSummary) string {
	text := "Cluster " + cmp.Or(t.cfg.ClusterName, formatID(t.clusterID))
	if reason == ReasonAbandoned {
		return text + " " + t.closeCause.describe() + "."
	}
	if eventType == EventClosed && len(t.voterIDs) < t.numVotersAtOpen {
		// A member was removed and has not been added back. The operator must
		// not conclude that the repair is finished.
		return text + fmt.Sprintf(" holds the same on all members again, but has %d of its %d voters: "+
			"parallax diagnose has the next step.", len(t.voterIDs), t.numVotersAtOpen)
	}

	text += " is "
	switch {
	case eventType == EventClosed && t.firstOpenedAt.IsZero():
		return text + "whole: all members were found equal."
	case eventType == EventClosed:
		return text + t.describeResolution() + "."
	case len(members) == 0:
		return text + "compared once more: nothing is known to differ any more."
	}

	var clauses []string
	for _, m := range members[:min(len(members), maxMembersPerMessage)] {
		clauses = append(clauses, t.describeMember(m))
	}
	if omitted := len(members) - maxMembersPerMessage; omitted > 0 {
		clauses = append(clauses, "and "+formatCount(int64(omitted), "member")+" more")
	}
	return text + "not whole: " + strings.Join(clauses, "; ") + "."
}

// describeResolution returns the part of a closing message that states how long
// the incident lasted, how it was resolved, and which members were not scanned.
func (t *Tracker) describeResolution() string {
	text := "whole again, after " + formatDuration(t.closedAt.Sub(t.lastOpenedAt))

	// The caller has checked that no voter is missing, so a member that was
	// removed has since been replaced.
	cause := t.closeCause
	if cause.kind == causeMemberRemoved && t.numVotersAtOpen > 0 {
		cause.kind = causeMemberReplaced
	}
	if cause.kind != causeUnknown {
		text += ": " + cause.describe()
	}

	if len(t.unscannedMembers) > 0 {
		var names []string
		for _, id := range t.unscannedMembers {
			names = append(names, t.lookupMember(id).displayName())
		}
		text += "; not compared since: " + strings.Join(names, ", ")
	}
	return text
}

// describe returns the cause as a clause of a closing message. For an abandoned
// incident, the cluster's name precedes the clause as its subject.
func (c closeCause) describe() string {
	switch c.kind {
	case causeRestored:
		return "the members were restored"
	case causeKeyRewritten:
		return "the last key that differed was written anew"
	case causeKeyDeleted:
		return "the last key that differed was deleted"
	case causeMemberReplaced:
		return c.memberName + " was replaced"
	case causeMemberRemoved:
		return c.memberName + " left the cluster"
	case causeClusterReplaced:
		return "was replaced by another one, " + formatID(c.newClusterID) + ", which is compared from now on"
	case causeTooFewMembers:
		return "is not compared any more: fewer than two members are left"
	}
	return ""
}

// describeMember returns the clause of a message that describes the divergences
// of one member, or the unattributed ones.
func (t *Tracker) describeMember(m MemberSummary) string {
	var phrases []string
	for c := range numCategories {
		if count := *m.Field(c); count != 0 {
			phrases = append(phrases, t.describeCount(m.memberID, c, count))
		}
	}
	if m.memberID == unattributed {
		return "no majority agrees on " + joinWithAnd(phrases) + t.describeOnset(unattributedName)
	}

	text := m.Name + " " + joinWithAnd(phrases) + t.describeOnset(m.Name)
	if m.MajorityUnverified {
		text += " (not drained: /metrics was unavailable, " +
			"so the majority may be a damaged member and its snapshot copy)"
	}
	return text
}

// describeCount returns the phrase of a message that describes one nonzero
// count of a member.
func (t *Tracker) describeCount(memberID quorum.MemberID, c Category, count int64) string {
	format := categoryInfo[c].MemberFormat
	if memberID == unattributed {
		format = categoryInfo[c].NoMajorityFormat
	} else if count < 0 {
		// The member has applied the same log entries, so it is not lagging.
		format = "stays %s behind"
	}
	if memberID == unattributed && c == MissingKeys && count == 1 {
		if d := t.firstTrackedKey(unattributed, c); d != nil {
			format = "%s that " + t.describeMembersMissingKey(d)
		}
	}

	amount := formatCount(abs(count), categoryInfo[c].Unit)
	if t.isLowerBound(memberID, c) {
		amount = "at least " + amount
	}
	return fmt.Sprintf(format, amount+t.formatExampleKey(memberID, c, count))
}

// formatExampleKey returns the first key behind a member's count in
// parentheses, or "" if no such key is tracked. A key name helps an operator
// more than the count alone.
func (t *Tracker) formatExampleKey(memberID quorum.MemberID, c Category, count int64) string {
	d := t.firstTrackedKey(memberID, c)
	if d == nil {
		return ""
	}
	name, _ := escapeForDisplay(t.cfg.RedactKey(d.name, d.createRevision), maxExampleKeyLen)
	if count > 1 {
		name += ", …"
	}
	return " (" + name + ")"
}

// firstTrackedKey returns the first tracked key that contributes to the
// member's count for the category, or nil if there is none.
func (t *Tracker) firstTrackedKey(memberID quorum.MemberID, category Category) *divergence {
	if category >= RevisionOnlyKeys {
		return nil
	}
	for _, d := range t.trackedKeys() {
		contributes := false
		d.forEachMinority(t.voterIDs, func(id quorum.MemberID, c Category, _ int64) {
			contributes = contributes || id == memberID && c == category
		})
		if contributes {
			return d
		}
	}
	return nil
}

// describeMembersMissingKey returns a phrase that names the members on which
// the key of d does not exist.
func (t *Tracker) describeMembersMissingKey(d *divergence) string {
	var names []string
	for _, g := range d.groups {
		if g.KV != nil {
			continue
		}
		for _, id := range g.Members {
			names = append(names, t.lookupMember(id).displayName())
		}
	}

	slices.Sort(names)
	if len(names) == 1 {
		return names[0] + " lacks"
	}
	return joinWithAnd(names) + " lack"
}

// formatCount returns n followed by unit, which is pluralized if necessary.
func formatCount(n int64, unit string) string {
	if n != 1 {
		unit += "s"
	}
	return strconv.FormatInt(n, 10) + " " + unit
}

// joinWithAnd joins items into an English list, such as "a, b, and c".
func joinWithAnd(items []string) string {
	if n := len(items); n > 2 {
		return strings.Join(items[:n-1], ", ") + ", and " + items[n-1]
	}
	return strings.Join(items, " and ")
}

// formatDuration returns d in words, rounded down to minutes, hours or days.
func formatDuration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return "less than a minute"
	case d < 2*time.Hour:
		return formatCount(int64(d.Minutes()), "minute")
	case d < 48*time.Hour:
		return formatCount(int64(d.Hours()), "hour")
	}
	return formatCount(int64(d.Hours()/24), "day")
}

// diagnoseCommand returns a "parallax diagnose" command for this cluster that
// can be pasted into a shell. It omits URLs and flags that contain unprintable
// characters or would make the command too long.
func (t *Tracker) diagnoseCommand() string {
	// maxLen applies separately to the URLs and to the rest of the command.
	const maxLen = 1000
	fits := func(arg, appendTo string) bool {
		escaped, _ := escapeForDisplay(arg, maxLen)
		return escaped == arg && len(appendTo)+len(arg) < maxLen
	}

	urls := ""
	for _, m := range t.members {
		if m.URL != "" && fits(m.URL, urls) {
			urls += "," + m.URL
		}
	}

	// Allow time for a long scan, because the divergent keys may come last.
	command := "parallax diagnose --duration=30s"
	for _, flag := range t.cfg.DiagnoseFlags {
		if fits(flag, command) {
			command += " " + shellQuote(flag)
		}
	}
	if urls == "" {
		return command
	}
	return command + " --endpoints=" + shellQuote(urls[1:])
}

// shellQuote puts text in single quotes unless it consists only of characters
// that are safe in any shell. The brackets of an IPv6 address are not, because
// some shells treat them as a glob pattern.
func shellQuote(text string) string {
	isUnsafe := func(r rune) bool {
		if r > unicode.MaxASCII {
			return true
		}
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_./:,=", r)
	}
	if !strings.ContainsFunc(text, isUnsafe) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// Names are truncated to these lengths in bytes.
const (
	maxEventKeyLen   = 1000 // for an event's key list; Kubernetes keys have at most about 700 bytes
	maxExampleKeyLen = 120  // for a key in an event's message
	maxNameLen       = 64   // for member and cluster names
)

// escapeName escapes and truncates a member or cluster name for display.
func escapeName(name string) string {
	escaped, _ := escapeForDisplay(name, maxNameLen)
	return escaped
}

// invisibleRunes are characters that Unicode classifies as printable, but that
// are displayed as blank space.
const invisibleRunes = "\u115f\u1160\u2800\u3164\uffa0"

// escapeForDisplay replaces backslashes, invalid UTF-8, and characters that a
// terminal would not display faithfully with \xNN escapes. It truncates the
// result once it reaches maxLen bytes.
//
// If s had to be escaped and is at most maxLen bytes long, base64Text holds its
// exact bytes. It is always empty for a truncated result.
func escapeForDisplay(s string, maxLen int) (escaped, base64Text string) {
	var b strings.Builder
	for rest := s; rest != ""; {
		r, size := utf8.DecodeRuneInString(rest)
		if r != utf8.RuneError && unicode.IsPrint(r) && !strings.ContainsRune(invisibleRunes, r) && r != '\\' {
			b.WriteString(rest[:size])
		} else {
			for _, c := range []byte(rest[:size]) {
				fmt.Fprintf(&b, `\x%02x`, c)
			}
		}

		rest = rest[size:]
		if b.Len() >= maxLen && rest != "" {
			return b.String() + "…", ""
		}
	}
	escaped = b.String()

	// A key that starts with "base64:" is ambiguous too, because Parallax's
	// commands would decode it if it were passed as an argument.
	if (escaped != s || strings.HasPrefix(s, "base64:")) && len(s) <= maxLen {
		base64Text = base64.StdEncoding.EncodeToString([]byte(s))
	}
	return escaped, base64Text
}
