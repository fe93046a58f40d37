package incidentlog

import (
	"slices"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	// maxLineBytes is an exclusive limit on the size of an encoded event,
	// because CRI-O splits log lines that exceed 8 KiB.
	maxLineBytes = 8000

	// maxSeq is an upper bound on sequence numbers, which is used to reserve
	// space for one in an event.
	maxSeq = 1 << 53
)

// These limits, in bytes, keep the text of an event within the size of a line,
// whatever the names of its members and keys.
const (
	// maxKeyLen limits a key in the list of differences. Kubernetes keys have at
	// most about 700 bytes.
	maxKeyLen = 1000
	// maxExampleKeyLen limits a key that the summary names as an example.
	maxExampleKeyLen = 120
	// maxNameLen limits a member name in a sentence, the cluster name, and the
	// subject of a difference.
	maxNameLen = 64
	// maxShortNameLen limits the names in the list of members if the event would
	// otherwise be too large.
	maxShortNameLen = 16
)

// maxNoticeIDs limits the number of member IDs in a notice.
const maxNoticeIDs = 15

// LineEncoder returns a function that encodes a result of
// [Renderer.EventReport] as a newline-terminated line with the given sequence
// number. If isSyncedToDisk is false, the line has a warning that the event has
// not been saved to the data directory yet. It is true if there is no data
// directory.
func LineEncoder(event *report.Report) func(seq int64, isSyncedToDisk bool) (jsonLine []byte) {
	return func(seq int64, isSyncedToDisk bool) []byte {
		line := *event
		line.DivergenceLogSeq = seq
		if !isSyncedToDisk {
			line.Warnings = slices.Clone(line.Warnings)
			line.Warn(report.Noticef(report.CodeLogNotDurable,
				"This event has not been saved to the data directory yet, and may be lost if Parallax stops."))
		}
		return report.JSONLine(&line)
	}
}

// NumListedKeys returns the number of keys that an event lists.
func NumListedKeys(event *report.Report) int {
	n := 0
	for _, d := range event.Differences {
		if d.Type.IsKey() {
			n++
		}
	}
	return n
}

// remainingLineBytes returns how many bytes can be added to the longest
// encoding of event. It is negative if the event is too large.
func remainingLineBytes(event *report.Report) int {
	return maxLineBytes - 1 - len(LineEncoder(event)(maxSeq, false))
}

// fitEventToLineLimit shortens event, if necessary, so that its encoding fits
// in maxLineBytes. It then adds as many of the key and metadata differences as
// there is room for. To save space, it omits their AgreeingGroups, which list
// what each member stores.
func fitEventToLineLimit(event *report.Report, keys, metadata []report.Difference) {
	event.Cluster.Name = truncate(event.Cluster.Name, maxNameLen)
	if remainingLineBytes(event) < 0 {
		trimMembersToFit(event)
	}

	spare := remainingLineBytes(event)
	takeWhileFitting := func(differences []report.Difference) []report.Difference {
		var taken []report.Difference
		for _, d := range differences {
			d.Key = truncate(d.Key, maxKeyLen)
			d.NonKeySubject = truncate(d.NonKeySubject, maxNameLen)
			d.AgreeingGroups = nil
			// The size includes the newline that JSONLine appends, which stands in for
			// the comma that separates the elements of the JSON array.
			size := len(report.JSONLine(&d))
			if size > spare {
				break
			}
			spare -= size
			taken = append(taken, d)
		}
		return taken
	}

	// Give the metadata differences their space first. There are few of them, and
	// long keys must not displace them.
	metadata = takeWhileFitting(metadata)
	event.Differences = append(takeWhileFitting(keys), metadata...)
}

// trimMembersToFit removes the optional details of all members. If the event is
// still too large, which takes dozens of members, it omits members as well,
// starting with members that have not diverged.
func trimMembersToFit(event *report.Report) {
	for i, m := range event.Members {
		event.Members[i] = report.Member{
			ID:               m.ID,
			Name:             truncate(m.Name, maxNameLen),
			Status:           m.Status,
			RevisionOffset:   m.RevisionOffset,
			DifferenceCounts: m.DifferenceCounts,
		}
	}
	if remainingLineBytes(event) >= 0 {
		return
	}
	for i, m := range event.Members {
		event.Members[i].Name = truncate(m.Name, maxShortNameLen)
	}
	if remainingLineBytes(event) >= 0 {
		return
	}

	event.Warn(report.Noticef(report.CodeMembersOmitted,
		`Not all of the %d members fit into this log line. Run "parallax status" to list them.`, len(event.Members)))
	for len(event.Members) > 0 && remainingLineBytes(event) < 0 {
		i := slices.IndexFunc(event.Members, func(m report.Member) bool { return m.Status != report.MemberDivergent })
		i = max(i, 0)
		event.Members = slices.Delete(event.Members, i, i+1)
	}
}

// truncate cuts s at a character boundary and appends an ellipsis if it is
// longer than maxLen bytes.
func truncate(s string, maxLen int) string {
	if len(s) <= maxLen {
		return s
	}
	for maxLen > 0 && !utf8.RuneStart(s[maxLen]) {
		maxLen--
	}
	return s[:maxLen] + "…"
}
