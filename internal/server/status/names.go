package status

import (
	"cmp"
	"slices"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// Length limits for output, in bytes.
const (
	// maxKeyLen is enough for any Kubernetes key, which has at most about 700 bytes.
	maxKeyLen = 768
	// maxExampleKeyLen applies to a key that is mentioned in a one-line summary.
	maxExampleKeyLen = 120
	// maxNameLen applies to the names of clusters, members and clients.
	maxNameLen = 64
)

// A Namer turns IDs and keys into the names shown in the status and the divergence log. Its results
// are redacted and limited in length, but not necessarily escaped. A Namer is safe for concurrent
// use if its MemberName function is.
type Namer struct {
	// ClusterName is the value of --cluster-name, or empty.
	ClusterName string
	// MemberName returns a member's name, or "" if it is unknown. It is required.
	MemberName func(quorum.MemberID) string
	// Redactor hides sensitive key names. It is required.
	Redactor *redact.Redactor
}

// NewNamer returns a Namer that looks up members in tracker and is safe for concurrent use. It
// caches the names that it returns, so that an incident's history can still name a member after a
// repair has removed it.
func NewNamer(clusterName string, tracker cluster.Reader, redactor *redact.Redactor) Namer {
	const maxNames = 256
	known, _ := lru.New[quorum.MemberID, string](maxNames) // fails only for an invalid size

	return Namer{ClusterName: clusterName, Redactor: redactor, MemberName: func(id quorum.MemberID) string {
		view := tracker.View()
		if m := view.Member(id); m != nil {
			known.Add(id, report.DisplayName(m.Name, id.String(), view.IsNameShared(m.Name)))
		}
		name, _ := known.Get(id)
		return name
	}}
}

// Cluster returns n.ClusterName if it is set, and otherwise id in hexadecimal. It returns "" if
// there is no name and id is zero, which means unknown.
func (n Namer) Cluster(id uint64) string {
	if n.ClusterName != "" || id == 0 {
		return truncate(n.ClusterName, maxNameLen)
	}
	return cluster.FormatID(id)
}

// Member returns the member's name, or else its ID.
func (n Namer) Member(id quorum.MemberID) string {
	return truncate(cmp.Or(n.MemberName(id), id.String()), maxNameLen)
}

// Members returns the sorted names of the members. The result is not nil.
func (n Namer) Members(ids []quorum.MemberID) []string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = n.Member(id)
	}
	slices.Sort(names)
	return names
}

// Key redacts key, truncates it to 768 bytes, and makes it printable with [report.FormatKey].
// createRevision identifies a redacted key, and is zero if unknown.
func (n Namer) Key(key []byte, createRevision int64) (name string, isTruncated bool) {
	redacted := n.Redactor.Key(string(key), createRevision)
	return report.FormatKey([]byte(cut(redacted, maxKeyLen))), len(redacted) > maxKeyLen
}

// formatKey is like Key, but appends an ellipsis to a truncated key. It is a [report.KeyFormatter].
func (n Namer) formatKey(key []byte, createRevision int64) string {
	name, isTruncated := n.Key(key, createRevision)
	if isTruncated {
		name += "…"
	}
	return name
}

// Subject returns what f is about: a lease ID, a member ID, or a redacted and shortened key.
func (n Namer) Subject(f *divergence.Finding) string {
	if f.Rule != divergence.RuleKey {
		return f.Subject
	}
	key, _ := n.Key(f.Key, f.MaxCreateRevision())
	return truncate(key, maxExampleKeyLen)
}

// Describe returns a clause such as "the key is missing on m2". It says that a member differs,
// never that it is wrong, because the minority can be the side with the correct data (etcd issue
// 18667).
func (n Namer) Describe(f *divergence.Finding) string { return n.describe(f, unnamedKey) }

// unnamedKey stands for the key in a log line, which has the key in a separate field.
const unnamedKey = "the key"

// describe is like Describe, but uses the given text in place of "the key".
func (n Namer) describe(f *divergence.Finding, key string) string {
	var absent []quorum.MemberID
	for _, g := range f.Groups {
		if g.IsAbsent() {
			absent = append(absent, g.Members...)
		}
	}

	// Describe the difference from the minority's side: "is missing on m2" if the majority has the
	// item, and "exists only on m2" if it doesn't.
	suspects := report.JoinWords(n.Members(f.Suspects()))
	where := "on " + suspects
	presence := "is missing on " + report.JoinWords(n.Members(absent))
	suffix := ""
	if majority := f.Majority(); majority == nil {
		where = "among " + suspects
		suffix = " (no majority)"
	} else if majority.IsAbsent() {
		presence = "exists only " + where
	}

	label := report.FindingLabel(f)
	switch f.Kind {
	case divergence.MissingKey, divergence.ExtraKey:
		if f.Kind == divergence.ExtraKey && f.Majority() != nil {
			return key + " is an " + label + " " + where
		}
		return key + " " + presence + suffix
	case divergence.ChangedKey:
		if key == unnamedKey {
			return key + "'s " + label + " " + where + suffix
		}
		return key + ": " + label + " " + where + suffix
	case divergence.KeyRevisionMismatch:
		return label + " " + where + " for keys such as " + report.KeyText(n.Subject(f)) + suffix
	case divergence.KeyCountMismatch:
		return "the number of keys " + label + " " + where + suffix
	case divergence.MoreKeys:
		return "more keys differ " + where + " than the " + humanize.Comma(incident.MaxKeys) +
			" that an incident names" + suffix
	case divergence.RevisionOffset:
		gap := humanize.Comma(f.RevisionGap)
		if f.Groups[0].Side != 0 {
			// Side is set if the exact revisions are unknown, so the gap is only a lower bound.
			gap = "at least " + gap
		}
		return "the revision " + label + " by " + gap + " " + where + " after the same raft entries" + suffix
	case divergence.MemberListMismatch:
		return f.Kind.Item() + " " + f.Subject + " " + label + " " + where + suffix
	}

	if item := f.Kind.Item(); item != "" {
		return item + " " + f.Subject + " " + presence + suffix
	}
	return string(f.Kind) + " " + where + suffix
}

// cut returns at most maxLen bytes of s, without splitting a character.
func cut(s string, maxLen int) string {
	if len(s) <= maxLen {
		return s
	}

	// Back up to the start of a character, but only by a few bytes, because s may be binary.
	end := maxLen
	for end > maxLen-utf8.UTFMax && !utf8.RuneStart(s[end]) {
		end--
	}
	return s[:end]
}

// truncate is like cut, and appends an ellipsis if s is too long.
func truncate(s string, maxLen int) string {
	if len(s) <= maxLen {
		return s
	}
	return cut(s, maxLen) + "…"
}
