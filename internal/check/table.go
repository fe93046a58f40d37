package check

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// formatTable returns the result as human-readable text. Keys are always
// indented, so that a crafted key cannot be mistaken for the verdict line.
func (r *result) formatTable() string {
	var b strings.Builder
	for _, diff := range r.KeyDiffs {
		diff.writeRows(&b)
	}
	if unlisted := r.NumDivergentKeys - int64(len(r.KeyDiffs)); unlisted > 0 {
		escape.Fprintf(&b, "  … and %s more (--limit)\n", cli.Plural(unlisted, "key"))
	}
	r.writeRevisionGroups(&b)
	for _, metadata := range r.Metadata {
		metadata.writeRows(&b)
	}
	for _, change := range r.Changes {
		escape.Fprintf(&b, "  %s: %s since\n", cli.ShellQuote(change.Key), change.Kind)
	}
	for _, file := range readableFiles(r.Files) {
		escape.Fprintf(&b, "%s\n", file.describe())
	}

	b.WriteString(escape.Text(r.headline()))
	if r.ClusterID != "" || r.BytesRead > 0 {
		clusterLabel := ""
		if r.ClusterID != "" {
			clusterLabel = "cluster " + r.ClusterID + ", "
		}
		duration := time.Duration(r.DurationSeconds * float64(time.Second)).Round(time.Millisecond)
		readStats := fmt.Sprintf("%s read in %s", cli.FormatSize(r.BytesRead), duration)
		escape.Fprintf(&b, " (%s%s)", clusterLabel, readStats)
	}
	b.WriteByte('\n')

	for _, reason := range r.InconclusiveReasons {
		escape.Fprintf(&b, "  - %s\n", reason)
	}
	for _, note := range r.Notes {
		escape.Fprintf(&b, "%s\n", note)
	}
	if r.resumeCommand != "" {
		escape.Fprintf(&b, "to go on: %s\n", r.resumeCommand)
	}
	return b.String()
}

func (r *result) writeRevisionGroups(b *strings.Builder) {
	if len(r.RevisionGroups) == 0 {
		return
	}
	finding := "members differ in their revisions"
	if len(r.RevisionMinority) > 0 {
		finding = strings.Join(r.RevisionMinority, ", ") + ": differs from the quorum in its revision"
	}
	escape.Fprintf(b, "%s: an entry of the log was skipped, or applied twice\n", finding)
	for _, group := range r.RevisionGroups {
		escape.Fprintf(b, "      %s: revision %d\n", strings.Join(group.Members, ", "), group.Revision)
	}
}

// headline returns the verdict and a one-line summary of the result.
func (r *result) headline() string {
	line := strings.ToUpper(r.Verdict.String()) + ": "
	if r.Scope != "" {
		line += "of a part, " + r.Scope + ": "
	}
	if len(r.Files) > 1 && slices.ContainsFunc(r.Files, func(f *snapshotFile) bool { return f.isCorrupt }) {
		line += "a file is damaged; "
	}
	if r.FileSummary != "" {
		return line + r.FileSummary
	}

	sources := r.describeComparedSources()
	divergentMetadata := r.formatMetadataSubjects(verify.Divergent)
	if r.NumDivergentKeys == 0 {
		line += cli.Plural(r.NumKeys, "key") + " compared on " + sources + ", and none differs"
		if divergentMetadata != "" {
			return line + ", but " + divergentMetadata + " do"
		}
		if consistentMetadata := r.formatMetadataSubjects(verify.Consistent); consistentMetadata != "" {
			return line + "; " + consistentMetadata + " are alike, too"
		}
		return line
	}

	line += fmt.Sprintf("%s of %s compared on %s",
		formatDivergentKeyCount(r.NumDivergentKeys), cli.FormatCount(r.NumKeys), sources)
	if r.commonMinority != "" {
		line += ", each on " + r.commonMinority
	}
	if r.NumRevisionOnlyKeys > 0 {
		line += fmt.Sprintf("; %s of them only in revisions", cli.FormatCount(r.NumRevisionOnlyKeys))
	}
	// Different revisions usually accompany divergent keys, so they are not
	// mentioned on their own.
	divergesBeyondRevisions := slices.ContainsFunc(r.Metadata, func(m metadataResult) bool {
		return m.Verdict == verify.Divergent && m.rule != verify.RuleRevision
	})
	if divergesBeyondRevisions {
		line += "; " + divergentMetadata + " differ, too"
	}
	return line
}

// describeComparedSources states how many members or files were compared, as in
// "2 of 3 members" or "3 files at revision 11".
func (r *result) describeComparedSources() string {
	numCompared := 0
	for _, m := range r.Members {
		if m.Compared {
			numCompared++
		}
	}
	if numCompared < len(r.Members) {
		return fmt.Sprintf("%d of %d members", numCompared, len(r.Members))
	}
	if len(r.Files) <= 1 {
		return fmt.Sprintf("%d members", numCompared)
	}

	files := readableFiles(r.Files)
	fileCount := cli.Plural(int64(len(files)), "file")
	switch {
	case r.Revision == 0:
		return fileCount + " by their values"
	case slices.ContainsFunc(files, func(f *snapshotFile) bool { return f.Revision < r.Revision }):
		// Each pair of files was compared at the newest revision that both have.
		return fmt.Sprintf("%s up to revision %d", fileCount, r.Revision)
	default:
		return fmt.Sprintf("%s at revision %d", fileCount, r.Revision)
	}
}

// formatMetadataSubjects lists the kinds of metadata that have the given
// verdict, as in "revisions, leases and member lists".
func (r *result) formatMetadataSubjects(verdict verify.Verdict) string {
	var subjects []string
	for _, metadata := range r.Metadata {
		if metadata.Verdict == verdict {
			subjects = append(subjects, metadata.Subject)
		}
	}
	if last := len(subjects) - 1; last > 0 {
		return strings.Join(subjects[:last], ", ") + " and " + subjects[last]
	}
	return strings.Join(subjects, "")
}

func formatDivergentKeyCount(n int64) string {
	if n == 1 {
		return "1 key differs"
	}
	return cli.Plural(n, "key") + " differ"
}

// writeRows writes the table rows for each listed metadata difference.
func (m *metadataResult) writeRows(b *strings.Builder) {
	for _, diff := range m.Diffs {
		escape.Fprintf(b, "  %s", m.Subject)
		if diff.ID != "" {
			escape.Fprintf(b, ": %s", diff.ID)
		}
		if diff.Name != "" {
			escape.Fprintf(b, " (%s)", diff.Name)
		}
		if len(diff.Minority) > 0 {
			escape.Fprintf(b, " differs on %s", strings.Join(diff.Minority, ", "))
		}
		b.WriteByte('\n')
		for _, group := range diff.Groups {
			escape.Fprintf(b, "      %s: %s\n", strings.Join(group.Members, ", "), group.State)
		}
	}
	if unlisted := m.NumDiffs - len(m.Diffs); unlisted > 0 && len(m.Diffs) > 0 {
		escape.Fprintf(b, "  … and %d more %s (--limit)\n", unlisted, m.Subject)
	}
}

// writeRows writes the table rows for a divergent key: a summary, followed by
// one row for each group of members that has the key. The summary row must
// match tableKeyPattern, so that --keys can read it back.
func (d *keyDiff) writeRows(b *strings.Builder) {
	escape.Fprintf(b, "  %s: %s\n", cli.ShellQuote(d.Key), d.summarize())
	for _, group := range d.Groups {
		if !group.Present {
			continue
		}
		members := strings.Join(group.Members, ", ")
		if group.CreateRevision == 0 { // Only values were compared.
			escape.Fprintf(b, "      %s: %d bytes, hash %s\n", members, group.Size, group.Hash)
			continue
		}
		escape.Fprintf(b, "      %s: %d bytes, hash %s, create_revision %d, mod_revision %d, version %d, lease %s\n",
			members, group.Size, group.Hash, group.CreateRevision, group.ModRevision, group.Version, group.Lease)
	}
	for _, name := range slices.Sorted(maps.Keys(d.DeletionRevisions)) {
		escape.Fprintf(b, "      %s: deleted at revision %d\n", name, d.DeletionRevisions[name])
	}
}

// summarize describes how a key differs and where, as in "missing on m3".
// Each minority group is compared with the majority, never with another
// minority.
func (d *keyDiff) summarize() string {
	majorityIndex := slices.IndexFunc(d.Groups, func(group incidentlog.Group) bool {
		return len(d.Minority) > 0 && !slices.Contains(d.Minority, group.Members[0])
	})
	if majorityIndex < 0 {
		return d.summarizeWithoutMajority()
	}
	majority := d.Groups[majorityIndex]

	// Merge the groups that differ from the majority in the same way.
	var labels []string
	membersByLabel := map[string][]string{}
	for i, group := range d.Groups {
		if i == majorityIndex {
			continue
		}
		var label string
		switch {
		case !group.Present:
			label = "missing on "
		case !majority.Present:
			label = "only on "
		default:
			label = "other " + strings.Join(differingFields(majority, group), ", ") + " on "
		}
		if membersByLabel[label] == nil {
			labels = append(labels, label)
		}
		membersByLabel[label] = append(membersByLabel[label], group.Members...)
	}

	var parts []string
	for _, label := range labels {
		parts = append(parts, label+strings.Join(slices.Sorted(slices.Values(membersByLabel[label])), ", "))
	}
	return strings.Join(parts, ", ")
}

// summarizeWithoutMajority states which members have a key and which of its
// fields differ, without blaming any member.
func (d *keyDiff) summarizeWithoutMajority() string {
	var (
		groupsWithKey        []incidentlog.Group
		presentOn, missingOn []string
	)
	for _, group := range d.Groups {
		if group.Present {
			groupsWithKey = append(groupsWithKey, group)
			presentOn = append(presentOn, group.Members...)
		} else {
			missingOn = append(missingOn, group.Members...)
		}
	}

	var fields []string
	for i := 1; i < len(groupsWithKey); i++ {
		for _, field := range differingFields(groupsWithKey[0], groupsWithKey[i]) {
			if !slices.Contains(fields, field) {
				fields = append(fields, field)
			}
		}
	}
	fieldSummary := "different " + strings.Join(fields, ", ")
	if missingOn == nil {
		return fieldSummary
	}

	slices.Sort(presentOn)
	summary := "on " + strings.Join(presentOn, ", ") + ", and not on " + strings.Join(missingOn, ", ")
	if fields != nil {
		summary += "; " + fieldSummary
	}
	return summary
}

// differingFields names the fields in which two different versions of a key
// differ. Revisions are named only if nothing else differs.
func differingFields(a, b incidentlog.Group) []string {
	var fields []string
	if a.Hash != b.Hash || a.Size != b.Size {
		fields = append(fields, "value")
	}
	if a.Version != b.Version {
		fields = append(fields, "version")
	}
	if a.Lease != b.Lease {
		fields = append(fields, "lease")
	}
	if fields == nil {
		return []string{"revisions"}
	}
	return fields
}
