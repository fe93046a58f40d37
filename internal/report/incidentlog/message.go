package incidentlog

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A differenceWording defines how reports present one [incident.Category].
type differenceWording struct {
	differenceType report.DifferenceType

	// countedNoun is what is counted, as a singular noun with a regular plural.
	countedNoun string

	// memberFormat is the format string for the text after a member's name, and
	// noMajorityFormat for the text after "no majority of the members agrees on".
	// In both, %s receives the count and its noun, such as "3 keys".
	memberFormat, noMajorityFormat string
}

// categories is indexed by [incident.Category]. The wording must not imply that
// the minority is wrong: in etcd #18667, the minority is the member whose state
// matches the response that the client received.
var categories = []differenceWording{
	{report.MissingKey, "key", "is missing %s", "the existence of %s"},
	{report.KeyContentMismatch, "key", "has different content for %s", "the content of %s"},
	{report.ExtraKey, "extra key", "has %s", "the existence of %s"},
	{report.KeyRevisionMismatch, "key", "has different revision numbers for %s", "the revision numbers of %s"},
	{report.RevisionOffset, "revision", "is at a revision %s than the majority (not replication lag)",
		"the current revision (they are %s apart after the same raft entries)"},
	{report.LeaseMismatch, "lease", "disagrees with the majority about %s", "the existence of %s"},
	{report.MemberListMismatch, "member", "lists %s differently from the majority", "how to list %s"},
}

// maxNamesPerSentence limits the number of members that a sentence names.
const maxNamesPerSentence = 3

// summarizeOpenIncident returns the summary of a divergent report. The snapshot's
// members are sorted by severity, so it starts with the worst divergence.
func (r Renderer) summarizeOpenIncident(s incident.Snapshot) string {
	if len(s.Members) == 0 {
		return "no known differences remain, but the incident stays open until Parallax has verified the members again"
	}

	var clauses []string
	for _, m := range s.Members[:min(len(s.Members), maxNamesPerSentence)] {
		clauses = append(clauses, r.describeMember(m))
	}
	if len(s.Members) > maxNamesPerSentence {
		clauses = append(clauses, "other members differ as well")
	}
	return strings.Join(clauses, "; ")
}

// describeMember returns the clause that describes the divergences of one
// member, or the divergences without a majority. It names one key as an example,
// which helps an operator more than the counts alone.
func (r Renderer) describeMember(m incident.DivergentMember) string {
	var phrases []string
	hasExample := false
	for c := range incident.NumCategories {
		count := *m.Field(c)
		if count == 0 {
			continue
		}

		amount := report.Plural(max(count, -count), categories[c].countedNoun)
		isLowerBound := slices.Contains(m.LowerBounds, c)
		if isLowerBound {
			amount = "at least " + amount
		}
		if key, ok := m.FirstKeys[c]; ok && !hasExample {
			amount += " (" + r.describeExampleKey(key, count == 1 && !isLowerBound) + ")"
			hasExample = true
		}

		format := categories[c].memberFormat
		if m.IsUnattributed() {
			format = categories[c].noMajorityFormat
		} else if c == incident.RevisionGap {
			amount = describeRevisionOffset(count)
		}
		phrases = append(phrases, fmt.Sprintf(format, amount))
	}

	if m.IsUnattributed() {
		return "no majority of the members agrees on " + report.JoinWords(phrases)
	}
	return displayName(m.MemberRef) + " " + report.JoinWords(phrases)
}

// describeRevisionOffset describes a revision offset. It avoids the word
// "behind", which would suggest replication lag that goes away by itself.
func describeRevisionOffset(offset int64) string {
	if offset < 0 {
		return report.FormatCount(-offset) + " lower"
	}
	return report.FormatCount(offset) + " higher"
}

// describeExampleKey names key as an example of a category of differences, such
// as missing keys. isOnlyKey is true if no other key is counted in that
// category. In that case, if no majority agrees on the key, the result also
// names the members on which it does not exist.
func (r Renderer) describeExampleKey(key incident.DivergentKey, isOnlyKey bool) string {
	name := truncate(r.redactedKeyName(key), maxExampleKeyLen)
	if !isOnlyKey {
		return "including " + name
	}

	var withoutKey []incident.MemberRef
	for _, g := range key.Groups {
		if g.KV == nil {
			withoutKey = append(withoutKey, g.Members...)
		}
	}
	if len(key.Minority) > 0 || len(withoutKey) == 0 {
		return name
	}
	return name + ", which is missing on " + joinNames(withoutKey)
}

// summarizeResolution returns the summary of an incident that closed because no
// divergence remains.
func summarizeResolution(s incident.Snapshot) string {
	closure := s.Closure
	subject := "all members"
	switch {
	case len(closure.UnscannedMembers) > 0:
		subject = "the members that could be compared"
	case closure.NumVoters < closure.NumVotersAtOpen:
		subject = "the remaining members"
	}

	text := subject + " are consistent again after " + formatDuration(closure.At.Sub(s.LastOpenedAt))
	if cause := describeCause(closure.Cause); cause != "" {
		text += " (" + cause + ")"
	}

	var caveats []string
	if len(closure.UnscannedMembers) > 0 {
		caveats = append(caveats, joinNames(closure.UnscannedMembers)+" could not be verified")
	}
	if closure.NumVoters < closure.NumVotersAtOpen {
		caveats = append(caveats, fmt.Sprintf("the cluster has only %d of its original %d voting members",
			closure.NumVoters, closure.NumVotersAtOpen))
	}
	if len(caveats) > 0 {
		text += ", but " + report.JoinWords(caveats)
	}
	return text
}

// describeCause returns a clause that explains how an incident was resolved, or
// "" if that is unknown.
func describeCause(c incident.CloseCause) string {
	switch c.Kind {
	case incident.CauseRestored:
		return "the members were restored to an earlier revision"
	case incident.CauseKeyRewritten:
		return "the last divergent key was overwritten"
	case incident.CauseKeyDeleted:
		return "the last divergent key was deleted"
	case incident.CauseMemberReplaced:
		return displayName(c.Member) + " was replaced"
	case incident.CauseMemberRemoved:
		return displayName(c.Member) + " was removed"
	}
	return ""
}

// describeUnverifiedClosure returns the summary and the inconclusive reason of
// an incident whose members can no longer be compared.
func describeUnverifiedClosure(c incident.CloseCause) (summary string, reason report.Notice) {
	const prefix = "the incident was closed without verifying a repair, because "
	if c.Kind == incident.CauseClusterReplaced {
		id := formatID(c.NewClusterID)
		return prefix + "the cluster was replaced by cluster " + id, report.Noticef(report.CodeClusterReplaced,
			"The cluster ID has changed to %s, which usually means that etcd was restored from a backup. "+
				"Parallax now checks the new cluster.", id)
	}
	return prefix + "fewer than two members remain", report.Noticef(report.CodeTooFewMembers,
		"The cluster has fewer than two members, so Parallax cannot compare its data.")
}

func noMajorityNotice() report.Notice {
	return report.Noticef(report.CodeNoMajority,
		"The members have different data and no majority agrees, so Parallax cannot determine which have diverged.")
}

func drainWithheldNotice(members []incident.MemberRef) report.Notice {
	return report.Noticef(report.CodeSnapshotTransfer,
		"Parallax does not move clients away from %s, because one member of the majority received its data from "+
			"another in a raft snapshot, including any damage. See \"parallax runbook sides\".",
		joinNames(members)).WithMembers(memberIDs(members)...)
}

func notScannedNotice(members []incident.MemberRef) report.Notice {
	ids := memberIDs(members)
	return report.Noticef(report.CodeMemberNotCompared,
		"The full scan that closed this incident did not cover %s.",
		joinNames(members)).WithMembers(ids[:min(len(ids), maxNoticeIDs)]...)
}

func voterCountDecreasedNotice(c *incident.Closure) report.Notice {
	return report.Noticef(report.CodeVoterMissing,
		`The cluster had %d voting members when the incident opened and now has %d, so the repair may be `+
			`unfinished. Run "parallax diagnose" for the next step.`, c.NumVotersAtOpen, c.NumVoters)
}

// describeEntry returns the message of a timeline entry.
func describeEntry(entry incident.TimelineEntry) string {
	switch entry.Kind {
	case incident.EntryAllConsistent:
		return "A full scan found all members consistent."
	case incident.EntryReconnected:
		// Parallax cannot tell a restart from a reconnection, so name both.
		return displayName(entry.Member) + " restarted or reconnected."
	case incident.EntryFirstFound:
		if entry.Member.IsUnattributed() {
			return "Parallax first found a difference on which no majority agrees."
		}
		return "Parallax first found a difference on " + displayName(entry.Member) + "."
	case incident.EntryLastFound:
		return "Parallax last confirmed a difference at this time."
	}
	return ""
}

// displayName returns the member's escaped name, or its ID if it has no name.
func displayName(m incident.MemberRef) string {
	return cmp.Or(escapeMemberName(m.Name), m.ID.String())
}

// escapeMemberName escapes and truncates a member name for use in a sentence.
func escapeMemberName(name string) string {
	return truncate(escape.Text(name), maxNameLen)
}

// joinNames lists the first few members by name, and counts the others.
func joinNames(members []incident.MemberRef) string {
	var names []string
	for _, m := range members {
		names = append(names, displayName(m))
	}
	slices.Sort(names)
	if omitted := len(names) - maxNamesPerSentence; omitted > 0 {
		names = append(names[:maxNamesPerSentence], report.Plural(int64(omitted), "other member"))
	}
	return report.JoinWords(names)
}

// formatKey returns a key in the form that [report.Difference] specifies.
func formatKey(key string) string {
	const marker = "base64:"
	if escape.IsPrintable(key) && !strings.HasPrefix(key, marker) {
		return key
	}
	return marker + base64.StdEncoding.EncodeToString([]byte(key))
}

// formatDuration returns d in words, rounded down to minutes, hours or days.
func formatDuration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return "less than a minute"
	case d < 2*time.Hour:
		return report.Plural(int64(d.Minutes()), "minute")
	case d < 48*time.Hour:
		return report.Plural(int64(d.Hours()), "hour")
	}
	return report.Plural(int64(d.Hours()/24), "day")
}

// diagnoseCommand returns a "parallax diagnose" command for this cluster that
// can be pasted into a shell. It omits URLs and flags that contain unprintable
// characters or would make the command too long.
func (r Renderer) diagnoseCommand(members []incident.Member) string {
	// maxLen applies separately to the URLs and to the rest of the command. It
	// includes the quoting for the shell and for JSON.
	const maxLen = 1000

	urls := ""
	for _, m := range members {
		extended := urls + "," + m.URL
		if m.URL != "" && escape.IsPrintable(m.URL) && len(strconv.Quote(escape.ShellWord(extended))) < maxLen {
			urls = extended
		}
	}

	// Allow time for a long scan, because the divergent keys may come last.
	command := "parallax diagnose --duration=30s"
	for _, flag := range r.DiagnoseFlags {
		extended := command + " " + escape.ShellWord(flag)
		if escape.IsPrintable(flag) && len(strconv.Quote(extended)) < maxLen {
			command = extended
		}
	}
	if urls == "" {
		return command
	}
	return command + " --endpoints=" + escape.ShellWord(urls[1:])
}
