package incidentlog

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

	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// categoryInfo holds the unit and message formats of each category. The wording
// must not imply that the minority is wrong: in etcd #18667, the minority is
// the member whose state matches the response that the client received.
var categoryInfo = func() []monitor.CounterInfo {
	infos := []monitor.CounterInfo{
		incident.MissingKeys: {
			Unit:         "key",
			MemberFormat: "lacks %s", NoMajorityFormat: "%s that some lack",
		},
		incident.DifferentKeys: {
			Unit:         "key",
			MemberFormat: "has other content in %s", NoMajorityFormat: "the content of %s",
		},
		incident.ExtraKeys: {
			Unit:         "key",
			MemberFormat: "has %s that others do not have", NoMajorityFormat: "%s that some have",
		},
		incident.RevisionOnlyKeys: {
			Unit:         "key",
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

// formatMessage returns the one-sentence summary of a snapshot. Its members are
// sorted by severity, so that the message starts with the worst divergence.
func (r Renderer) formatMessage(s incident.Snapshot) string {
	closure, members := s.Closure, s.Members
	text := "Cluster " + cmp.Or(escapeName(r.ClusterName), formatID(s.ClusterID))
	if closure != nil && closure.Reason == incident.ReasonAbandoned {
		return text + " " + describeCause(closure.Cause) + "."
	}
	if closure != nil && closure.NumVoters < closure.NumVotersAtOpen {
		// A member was removed and has not been added back. The operator must
		// not conclude that the repair is finished.
		return text + fmt.Sprintf(" holds the same on all members again, but has %d of its %d voters: "+
			"parallax diagnose has the next step.", closure.NumVoters, closure.NumVotersAtOpen)
	}

	text += " is "
	switch {
	case closure != nil && s.FirstOpenedAt.IsZero():
		return text + "whole: all members were found equal."
	case closure != nil:
		return text + describeResolution(s) + "."
	case len(members) == 0:
		return text + "compared once more: nothing is known to differ any more."
	}

	var clauses []string
	for _, m := range members[:min(len(members), maxMembersPerMessage)] {
		clauses = append(clauses, r.describeMember(m, s.Timeline))
	}
	if omitted := len(members) - maxMembersPerMessage; omitted > 0 {
		clauses = append(clauses, "and "+formatCount(int64(omitted), "member")+" more")
	}
	return text + "not whole: " + strings.Join(clauses, "; ") + "."
}

// describeResolution returns the part of a closing message that states how long
// the incident lasted, how it was resolved, and which members were not scanned.
func describeResolution(s incident.Snapshot) string {
	text := "whole again, after " + formatDuration(s.Closure.At.Sub(s.LastOpenedAt))
	if s.Closure.Cause.Kind != incident.CauseUnknown {
		text += ": " + describeCause(s.Closure.Cause)
	}
	if unscanned := s.Closure.UnscannedMembers; len(unscanned) > 0 {
		text += "; not compared since: " + strings.Join(displayNames(unscanned), ", ")
	}
	return text
}

// describeCause returns the cause as a clause of a closing message. For an
// abandoned incident, the cluster's name precedes the clause as its subject.
func describeCause(c incident.CloseCause) string {
	switch c.Kind {
	case incident.CauseRestored:
		return "the members were restored"
	case incident.CauseKeyRewritten:
		return "the last key that differed was written anew"
	case incident.CauseKeyDeleted:
		return "the last key that differed was deleted"
	case incident.CauseMemberReplaced:
		return displayName(c.Member) + " was replaced"
	case incident.CauseMemberRemoved:
		return displayName(c.Member) + " left the cluster"
	case incident.CauseClusterReplaced:
		return "was replaced by another one, " + formatID(c.NewClusterID) + ", which is compared from now on"
	case incident.CauseTooFewMembers:
		return "is not compared any more: fewer than two members are left"
	}
	return ""
}

// describeMember returns the clause of a message that describes the divergences
// of one member, or the unattributed ones.
func (r Renderer) describeMember(m incident.DivergentMember, timeline []incident.TimelineEntry) string {
	var phrases []string
	for c := range incident.NumCategories {
		if count := *m.Field(c); count != 0 {
			phrases = append(phrases, r.describeCount(m, c, count))
		}
	}
	if m.IsUnattributed() {
		return "no majority agrees on " + joinWithAnd(phrases) + describeOnset(timeline, m.MemberRef)
	}

	text := displayName(m.MemberRef) + " " + joinWithAnd(phrases) + describeOnset(timeline, m.MemberRef)
	if m.MajorityUnverified {
		text += " (not drained: /metrics was unavailable, " +
			"so the majority may be a damaged member and its snapshot copy)"
	}
	return text
}

// describeCount returns the phrase of a message that describes one nonzero
// count of a member.
func (r Renderer) describeCount(m incident.DivergentMember, c incident.Category, count int64) string {
	format := categoryInfo[c].MemberFormat
	if m.IsUnattributed() {
		format = categoryInfo[c].NoMajorityFormat
	} else if count < 0 {
		// The member has applied the same log entries, so it is not lagging.
		format = "stays %s behind"
	}
	if m.IsUnattributed() && c == incident.MissingKeys && count == 1 {
		if d, ok := m.FirstKeys[c]; ok {
			format = "%s that " + describeMembersMissingKey(d)
		}
	}

	amount := formatCount(max(count, -count), categoryInfo[c].Unit)
	if slices.Contains(m.LowerBounds, c) {
		amount = "at least " + amount
	}
	return fmt.Sprintf(format, amount+r.formatExampleKey(m, c, count))
}

// formatExampleKey returns the first key behind a member's count in
// parentheses, or "" if no such key is tracked. A key name helps an operator
// more than the count alone.
func (r Renderer) formatExampleKey(m incident.DivergentMember, c incident.Category, count int64) string {
	d, ok := m.FirstKeys[c]
	if !ok {
		return ""
	}
	name, _ := escapeForDisplay(r.redactedName(d), maxExampleKeyLen)
	if count > 1 {
		name += ", …"
	}
	return " (" + name + ")"
}

// describeMembersMissingKey returns a phrase that names the members on which
// the key does not exist.
func describeMembersMissingKey(d incident.DivergentKey) string {
	var names []string
	for _, g := range d.Groups {
		if g.KV == nil {
			names = append(names, displayNames(g.Members)...)
		}
	}

	slices.Sort(names)
	if len(names) == 1 {
		return names[0] + " lacks"
	}
	return joinWithAnd(names) + " lack"
}

// describeOnset returns the part of a message that states since when a member
// has diverged. It gives the time of the member's reconnect if all members were
// consistent before that, and otherwise the time when the divergence was first
// found.
func describeOnset(timeline []incident.TimelineEntry, m incident.MemberRef) string {
	wasConsistent := slices.ContainsFunc(timeline, func(entry incident.TimelineEntry) bool {
		return entry.Kind == incident.EntryAllConsistent
	})

	text := ""
	for _, entry := range timeline {
		if !entry.IsAbout(m) {
			continue
		}
		formatted := entry.Time.UTC().Format("2006-01-02 15:04:05 MST")
		switch {
		case entry.Kind == incident.EntryReconnected && wasConsistent:
			return ", since it came back at " + formatted
		case entry.Kind == incident.EntryFirstFound:
			text = ", first seen " + formatted
		}
	}
	return text
}

// describeEntry returns the message of a timeline entry.
func describeEntry(entry incident.TimelineEntry) string {
	name := "members"
	if !entry.Member.IsUnattributed() {
		name = displayName(entry.Member)
	}
	switch entry.Kind {
	case incident.EntryAllConsistent:
		return "all members found equal"
	case incident.EntryReconnected:
		// This wording is vague because it is unknown whether the member
		// restarted or only lost its connection.
		return name + " came back"
	case incident.EntryFirstFound:
		return name + " first found different"
	case incident.EntryLastFound:
		return "last found different"
	}
	return ""
}

// displayName returns the member's escaped name, or its ID if it has no name.
func displayName(m incident.MemberRef) string {
	return cmp.Or(escapeName(m.Name), m.ID.String())
}

func displayNames(members []incident.MemberRef) []string {
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = displayName(m)
	}
	return names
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
func (r Renderer) diagnoseCommand(members []incident.Member) string {
	// maxLen applies separately to the URLs and to the rest of the command.
	const maxLen = 1000
	fits := func(arg, appendTo string) bool {
		escaped, _ := escapeForDisplay(arg, maxLen)
		return escaped == arg && len(appendTo)+len(arg) < maxLen
	}

	urls := ""
	for _, m := range members {
		if m.URL != "" && fits(m.URL, urls) {
			urls += "," + m.URL
		}
	}

	// Allow time for a long scan, because the divergent keys may come last.
	command := "parallax diagnose --duration=30s"
	for _, flag := range r.DiagnoseFlags {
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
