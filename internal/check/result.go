package check

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	reportpkg "github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A result is the outcome of "parallax check", in the form that --output=json
// prints.
type result struct {
	Schema string `json:"schema"`
	// Verdict is "consistent", "inconclusive" or "divergent".
	Verdict verify.Verdict `json:"verdict"`
	// Scope describes which keys were compared. It is empty if all keys were.
	Scope string `json:"part,omitempty"`
	// InconclusiveReasons explains what could not be established. A divergent
	// result can have such reasons, too.
	InconclusiveReasons []string       `json:"reasons,omitempty"`
	ClusterID           string         `json:"cluster_id"`
	Members             []memberResult `json:"members"`

	// NumKeys is the number of keys that were compared.
	NumKeys          int64 `json:"keys"`
	NumDivergentKeys int64 `json:"keys_differing"`
	// NumRevisionOnlyKeys counts the divergent keys that differ only in their
	// revisions.
	NumRevisionOnlyKeys int64 `json:"keys_differing_in_revisions_alone"`
	NumPages            int64 `json:"pages"`
	BytesRead           int64 `json:"bytes"`
	// Revision is the highest revision at which keys were compared. Each page can
	// be compared at a different revision.
	Revision        int64   `json:"revision,omitempty"`
	DurationSeconds float64 `json:"seconds"`

	// SkippedRanges lists the first key ranges that could not be compared, and
	// NumSkippedRanges counts all of them.
	SkippedRanges    []reportpkg.SkippedRange `json:"gaps,omitempty"`
	NumSkippedRanges int64                    `json:"gap_count,omitempty"`
	// ResumeKey is the value of --from-key that continues an unfinished scan.
	ResumeKey string `json:"from_key,omitempty"`

	// KeyDiffs lists the divergent keys, up to --limit.
	KeyDiffs []keyDiff `json:"differences,omitempty"`
	// RevisionGroups groups the members by revision. It is set only if they are
	// at different revisions after applying the same raft log entries.
	RevisionGroups []revisionGroup `json:"revisions,omitempty"`
	// RevisionMinority names the members whose revision differs from the quorum's.
	RevisionMinority []string `json:"revisions_differ,omitempty"`
	// Metadata holds the results for state other than keys, such as leases.
	Metadata []metadataResult `json:"beside_keys,omitempty"`

	Files []*snapshotFile `json:"files,omitempty"`
	// Changes lists the keys that changed since the snapshot, if --changes is set.
	Changes []keyChange `json:"changes,omitempty"`
	// FileSummary, if set, is a finding about snapshot files that replaces the
	// usual text of the headline.
	FileSummary string `json:"says,omitempty"`
	// Notes are additional lines of text that are printed after the verdict.
	Notes []string `json:"notes,omitempty"`

	startedAt time.Time
	// commonMinority names the members that disagree with the quorum, if they are
	// the same for every divergent key.
	commonMinority string
	// resumeCommand is the command line that continues an unfinished scan.
	resumeCommand string
}

// A revisionGroup is a set of members or snapshot files at the same revision.
type revisionGroup struct {
	Members  []string `json:"members"`
	Revision int64    `json:"revision"`
}

// A metadataResult is the outcome of comparing one kind of state other than
// keys.
type metadataResult struct {
	// rule is the check that compares the subject. It is empty for
	// authentication, which is compared only between snapshot files.
	rule verify.Rule
	// Subject is "revisions", "leases", "member lists" or "authentication".
	Subject string `json:"what"`
	// Verdict applies to this subject only. If it is "inconclusive", the reason
	// is in result.InconclusiveReasons, or in result.Notes if etcd is too old
	// for the check. No reason is given for revisions.
	Verdict verify.Verdict `json:"verdict"`
	// NumDiffs counts the items, such as leases, on which the members disagree.
	NumDiffs int `json:"differing"`
	// Diffs has the details of the first of these items.
	Diffs []metadataDiff `json:"differences"`
}

// A metadataDiff describes one lease, member list entry or setting on which
// members or snapshot files disagree.
type metadataDiff struct {
	// ID is the ID of the lease or of the listed member.
	ID string `json:"id"`
	// Name is the name of the listed member.
	Name string `json:"name,omitempty"`
	// Minority names the members that disagree with a quorum, if there is one.
	Minority []string        `json:"differs,omitempty"`
	Groups   []metadataGroup `json:"sides"`
}

// A metadataGroup is a set of members that agree on a lease, member list entry
// or setting.
type metadataGroup struct {
	Members []string `json:"members"`
	// State describes what these members report, such as "has the lease".
	State string `json:"shows"`
}

// A memberResult reports whether a member took part in the comparison.
type memberResult struct {
	ID       quorum.MemberID `json:"id"`
	Name     string          `json:"name,omitempty"`
	Endpoint string          `json:"endpoint,omitempty"`
	Compared bool            `json:"compared"`
	// ProblemKind is the [cluster.ProblemKind] that kept the member from being
	// compared, if there is one.
	ProblemKind string `json:"trouble,omitempty"`
	// SkipReason explains why the member was not fully compared.
	SkipReason string `json:"reason,omitempty"`
}

// newResult returns a consistent result. Its verdict can only get worse,
// whatever the order of the findings: inconclusive overrides consistent, and
// divergent overrides both.
func newResult() *result {
	return &result{
		Schema:    "parallax.check/v1",
		Verdict:   verify.Consistent,
		Members:   []memberResult{},
		startedAt: time.Now(),
	}
}

func (r *result) isConsistent() bool { return r.Verdict == verify.Consistent }
func (r *result) isDivergent() bool  { return r.Verdict == verify.Divergent }

func (r *result) markDivergent() { r.Verdict = verify.Divergent }

// markInconclusive records a reason why something could not be established. A
// consistent verdict becomes inconclusive, and a divergent one is unchanged.
func (r *result) markInconclusive(format string, args ...any) {
	r.InconclusiveReasons = append(r.InconclusiveReasons, fmt.Sprintf(format, args...))
	if r.isConsistent() {
		r.Verdict = verify.Inconclusive
	}
}

func (r *result) addNote(note string) { r.Notes = append(r.Notes, note) }

// setKeyDiffs replaces the result's divergent keys with those in diffs. If
// there are any, the verdict becomes divergent.
func (r *result) setKeyDiffs(diffs *diffSet) {
	r.NumDivergentKeys = diffs.count()
	r.NumRevisionOnlyKeys = diffs.revisionOnlyDiffs.count
	r.commonMinority = diffs.commonMinority()
	r.KeyDiffs = diffs.listedDiffs()
	if r.NumDivergentKeys > 0 {
		r.markDivergent()
	}
}

// addMetadataResults adds the results of comparing the live members' revisions,
// leases and member lists, and updates the verdict accordingly.
func (r *result) addMetadataResults(view *cluster.View, obs *diagnosis.Observations, maxListed int) {
	for _, check := range obs.MetadataResults() {
		metadata := metadataResult{
			rule:     check.Rule,
			Subject:  check.Subject,
			Verdict:  verify.Consistent,
			NumDiffs: len(check.Divergences),
			Diffs:    []metadataDiff{},
		}
		switch {
		case len(check.Divergences) > 0:
			metadata.Verdict = verify.Divergent
			r.markDivergent()
		case check.InconclusiveReasons != nil:
			metadata.Verdict = verify.Inconclusive
		}

		// Revisions need no further details. A member that stays behind is already
		// reported, and if writes are too frequent to compare Status responses,
		// the key scan has still compared the revisions of every key.
		if check.Rule != verify.RuleRevision {
			for _, reason := range check.InconclusiveReasons {
				if check.Unsupported {
					r.addNote(fmt.Sprintf("Not compared: %s, as etcd before 3.3 does not tell them", check.Subject))
					break
				}
				r.markInconclusive("%s: %s", check.Subject, reason)
			}
			for _, divergence := range check.Divergences {
				if maxListed == 0 || len(metadata.Diffs) < maxListed {
					metadata.Diffs = append(metadata.Diffs, newMetadataDiff(view, obs, divergence))
				}
			}
		}
		r.Metadata = append(r.Metadata, metadata)
	}
}

func newMetadataDiff(view *cluster.View, obs *diagnosis.Observations, divergence diagnosis.Divergence) metadataDiff {
	diff := metadataDiff{ID: divergence.Subject, Minority: etcdclient.MemberNames(view, obs.Minority(divergence))}
	for _, m := range obs.Members {
		for _, listed := range m.MemberList {
			if listed.ID.String() == divergence.Subject {
				diff.Name = cli.EscapeText(listed.Name)
			}
		}
	}
	for _, group := range divergence.Groups {
		diff.Groups = append(diff.Groups,
			metadataGroup{Members: etcdclient.MemberNames(view, group.Members), State: group.State})
	}
	return diff
}

// addMembers records whether each listed member was compared. scanned is false
// if no key scan was attempted.
//
// A listed member that was skipped makes the result inconclusive, because it
// may have diverged (the explicit outcomes guarantee in
// docs/design/guarantees.md).
func (r *result) addMembers(client *etcdclient.Cluster, skippedMembers []scrub.SkippedMember, scanned bool) {
	view := client.View()
	r.ClusterID = cluster.FormatID(view.ClusterID)
	for _, endpoint := range client.Endpoints() {
		// With endpoints of two clusters, it is unclear which the user meant.
		if problem := client.EndpointProblem(endpoint); problem.Kind == cluster.ProblemForeignCluster {
			r.markInconclusive("%s", client.DescribeError(problem))
		}
	}
	for _, problem := range client.UnreachableNonMembers() {
		r.markInconclusive("%s", client.DescribeError(problem))
	}

	skippedByID := map[quorum.MemberID]scrub.SkippedMember{}
	for _, skipped := range skippedMembers {
		skippedByID[skipped.ID] = skipped
	}
	numVoters, numRespondingVoters := 0, 0
	for _, listed := range view.MemberList() {
		id := quorum.MemberID(listed.GetID())
		member := memberResult{ID: id, Name: listed.GetName(), Compared: scanned}
		if tracked := view.Member(id); tracked != nil {
			member.Endpoint = tracked.URL
		}

		// Once all other members are skipped, the last one is no longer read and
		// so is not marked as skipped, although it may have the same problem.
		skipped, problem := skippedByID[id], client.MemberProblem(id)
		if skipped.Reason != "" || (scanned && r.NumPages == 0 && problem.IsPermanent()) {
			member.Compared = skipped.ComparedAtOldRevision
			member.SkipReason = strings.TrimPrefix(member.Endpoint+": "+skipped.Reason.Message(), ": ")
			if problem.Kind != "" {
				member.ProblemKind = string(problem.Kind)
				member.SkipReason = client.DescribeError(problem)
			}
			r.markInconclusive("%s: %s", etcdclient.MemberName(view, id), member.SkipReason)
		}

		if !listed.GetIsLearner() {
			numVoters++
			// A member that was skipped only because it is behind did respond.
			if member.Compared || skipped.Reason == kvcheck.FutureRevision.Reason() {
				numRespondingVoters++
			}
		}
		r.Members = append(r.Members, member)
	}

	if scanned && !quorum.IsMajority(numRespondingVoters, numVoters) {
		r.markInconclusive("no quorum could be asked, %d of %d members, so nobody can be named",
			numRespondingVoters, numVoters)
	}
}

// addTransferNotes adds notes on members that count as one vote because of a
// snapshot transfer, and on the transfers that cannot be ruled out within a
// majority. It covers the keys in diffs and the divergences in metadata.
func (r *result) addTransferNotes(client *etcdclient.Cluster, diffs *diffSet, metadata *diagnosis.Observations) {
	sharedVoteNotes := slices.Sorted(maps.Keys(diffs.sharedVoteNotes))
	if len(sharedVoteNotes) == 0 {
		sharedVoteNotes = metadata.DescribeSharedVotes()
	}
	r.Notes = append(r.Notes, sharedVoteNotes...)

	if diffs.lastMajority == nil {
		if caveat := metadata.TransferCaveat(); caveat != "" {
			r.addNote("Not known: " + caveat)
		}
		return
	}
	var startTimes []time.Time
	for _, id := range diffs.lastMajority {
		startTimes = append(startTimes, client.ProcessStartTime(id))
	}
	names := strings.Join(etcdclient.MemberNames(client.View(), diffs.lastMajority), " and ")
	r.addNote("Not known: " + diagnosis.FormatTransferCaveat(names, startTimes))
}

// addInterruptions reports the reads that may have crashed a member. It
// withdraws the command that resumes the scan, which could crash the next
// member.
func (r *result) addInterruptions(interruptions []kvcheck.Interruption, redactor *redact.Redactor) {
	if len(interruptions) == 0 {
		return
	}
	for _, interruption := range interruptions {
		r.markInconclusive("%s", interruption.Describe(cli.RangeQuoter(redactor)))
	}
	r.ResumeKey = ""
	r.addNote(diagnosis.InterruptionWarning)
}

// blamesMinority reports whether the result attributes any difference to a
// minority.
func (r *result) blamesMinority() bool {
	for _, metadata := range r.Metadata {
		if slices.ContainsFunc(metadata.Diffs, func(d metadataDiff) bool { return len(d.Minority) > 0 }) {
			return true
		}
	}
	return len(r.RevisionMinority) > 0 ||
		slices.ContainsFunc(r.KeyDiffs, func(d keyDiff) bool { return len(d.Minority) > 0 })
}

// addSkippedRanges records the key ranges that the scan could not compare. Any
// such range makes the result inconclusive.
func (r *result) addSkippedRanges(report scrub.Report, redactor *redact.Redactor) {
	r.SkippedRanges = status.RedactSkippedRanges(report.SkippedRanges, cli.RangeFormatter(redactor))
	r.NumSkippedRanges = report.NumSkippedRanges
	for _, skipped := range r.SkippedRanges {
		r.markInconclusive("keys from %s on were not compared: %s", cli.ShellQuote(skipped.From), skipped.Message)
	}
	if unlisted := r.NumSkippedRanges - int64(len(r.SkippedRanges)); unlisted > 0 {
		r.markInconclusive("and %d more parts of the key space", unlisted)
	}
}

// setScope records which part of the key space was compared. resumeKey is the
// key before which an unfinished scan stopped, or nil if the scan finished.
func (r *result) setScope(selection KeySelection, resumeKey []byte, redactor *redact.Redactor) {
	if selection.Ranges != nil {
		r.Scope = "the keys of --keys"
		return
	}
	formatBound := func(key []byte) string {
		key, _ = redactor.Range(key, nil)
		return cli.FormatKey(key)
	}

	var parts []string
	if len(selection.Prefix) > 0 {
		parts = append(parts, "keys that begin with "+cli.ShellQuote(formatBound(selection.Prefix)))
	}
	if len(selection.FromKey) > 0 {
		parts = append(parts, "from "+cli.ShellQuote(formatBound(selection.FromKey))+" on")
	}
	if resumeKey != nil && r.NumKeys > 0 {
		r.ResumeKey = formatBound(resumeKey)
		parts = append(parts, "up to "+cli.ShellQuote(r.ResumeKey))
	}
	r.Scope = strings.Join(parts, ", ")
}

// handleEmptyCluster handles a comparison of live members that found no keys.
// It must be called after everything else that can change the verdict.
//
// A selection that matches nothing, such as a mistyped prefix, verifies nothing
// and is inconclusive. A scan of the whole key space does show that the members
// agree, and has to pass so that check can gate the promotion of a learner in a
// cluster without keys.
func (r *result) handleEmptyCluster() {
	if r.NumKeys > 0 || !r.isConsistent() {
		return
	}
	if r.Scope != "" {
		r.markInconclusive("no member has any of the selected keys, so no key was compared: " +
			"correct the selection, or omit it to compare all keys")
		return
	}
	r.addNote("The cluster has no keys. If you expected data, check that this is the right cluster.")
}

// printWithExitStatus prints the result, and returns an error that carries the
// exit code for its verdict, or nil if it is consistent. streamErr is any error
// from writing earlier output.
func (r *result) printWithExitStatus(w io.Writer, format string, streamErr error) error {
	if err := errors.Join(streamErr, r.print(w, format)); err != nil {
		return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("the result could not be written: %w", err)}
	}
	return cli.ExitErrorFor(r.Verdict)
}

// print writes the result in the given format: "table", "json" or "ndjson".
func (r *result) print(w io.Writer, format string) error {
	r.DurationSeconds = time.Since(r.startedAt).Round(time.Millisecond).Seconds()
	switch format {
	case "table":
		_, err := io.WriteString(w, r.formatTable())
		return err
	case "json":
		return cli.NewJSONEncoder(w, "  ").Encode(r)
	default:
		r.KeyDiffs = nil // They have already been streamed, one per line.
		return cli.NewJSONEncoder(w, "").Encode(r)
	}
}
