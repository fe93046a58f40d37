package diagnosis

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// keyScanTimeout limits the time spent comparing keys, unless
	// Options.ScanAllKeys is set.
	keyScanTimeout = 5 * time.Second
	// keyScanBytesPerSecond limits the rate of reads from each member.
	keyScanBytesPerSecond = 8 << 20
	// maxReportedKeys limits the number of divergent keys in the report. The
	// first key with each pattern of disagreement is reported even above this
	// limit; see sameDisagreementPattern.
	maxReportedKeys = 20
)

// InterruptionWarning is the advice that is printed after the connection to a
// member broke during a read.
const InterruptionWarning = "If the read crashed that member, reading the same keys again can crash another member. " +
	`Do not run "parallax check" or "parallax diagnose" again until all members are healthy. ` +
	`See "parallax runbook member-lost".`

// NoSpareVoterNotice explains why a command stopped with [scrub.ErrNoSpareVoter].
func NoSpareVoterNotice() report.Notice {
	return report.Noticef(report.CodeNoSpareVoter, "Not all keys were compared: %v. Try again when all members "+
		"are up, or accept the risk of losing quorum with --force.", scrub.ErrNoSpareVoter)
}

// scanKeysAtCommonRevision compares keys in order, reading each page from all
// members at the same revision. The default time limit is enough only for a
// small cluster; "parallax check" compares all keys of any cluster.
func (c *collector) scanKeysAtCommonRevision(ctx context.Context) { c.scanKeys(ctx, nil) }

// rescanKeysAtCommonIndex discards the results of the first key scan, and
// compares the keys again with each member at the revision that it had at a
// common raft index.
//
// This is needed under revision skew. At a common revision, the members with
// higher revisions appear to be missing the latest writes, and could look like
// a quorum against the lowest member even though no two members agree.
func (c *collector) rescanKeysAtCommonIndex(ctx context.Context) {
	obs := &c.observations
	metadataDivergences := slices.DeleteFunc(obs.Divergences, func(d Divergence) bool {
		return d.DetectedBy == verify.RuleKey
	})
	obs.Divergences = nil
	obs.KeyScan = ScanSummary{}

	c.scanKeys(ctx, &retryingRevisionSource{source: obs})
	obs.Divergences = append(metadataDivergences, obs.Divergences...)
}

// A retryingRevisionSource retries its source while that returns nil, as it
// does while a member is applying entries. It never succeeds for a member that
// rejects reads, so all calls share one deadline: keyScanTimeout after the
// first call.
type retryingRevisionSource struct {
	source   scrub.RevisionSource
	deadline time.Time
}

// RevisionsAtIndex implements [scrub.RevisionSource].
func (r *retryingRevisionSource) RevisionsAtIndex(
	ctx context.Context, members []*cluster.Member,
) cluster.RevisionsAtIndex {
	const retryInterval = 10 * time.Millisecond
	if r.deadline.IsZero() {
		r.deadline = time.Now().Add(keyScanTimeout)
	}
	for {
		revisions := r.source.RevisionsAtIndex(ctx, members)
		if revisions != nil || time.Now().After(r.deadline) || ctx.Err() != nil {
			return revisions
		}
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
		}
	}
}

// scanKeys compares keys across the members and records the results. If
// revisions is nil, all members are read at the same revision.
func (c *collector) scanKeys(ctx context.Context, revisions scrub.RevisionSource) {
	checker := scrub.NewChecker(keyScanBytesPerSecond, c.Breaker)
	if !c.ScanAllKeys {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, keyScanTimeout)
		defer cancel()
		// If one member hangs, leave enough time to compare the others.
		checker.ReadTimeout = keyScanTimeout / 2
	}

	seed := maphash.MakeSeed()
	reportedKeyHashes := map[uint64]bool{}
	sink := scrub.SinkFunc(func(_ *cluster.View, result kvcheck.Result, _ time.Time) {
		for _, diff := range result.Differences {
			// Keep only the first result for a key, which covers the most members.
			if hash := maphash.Bytes(seed, diff.Key); !reportedKeyHashes[hash] {
				reportedKeyHashes[hash] = true
				c.recordKeyDivergence(diff)
			}
		}
	})
	scanner := scrub.NewScanner(c.Members, checker, time.Second)
	allKeys := scrub.SelectKeys(nil, nil)
	if revisions == nil {
		c.recordScanSummary(scanner.Scan(ctx, allKeys, sink))
	} else {
		c.recordScanSummary(scanner.ScanAtIndex(ctx, allKeys, revisions, sink))
	}
}

// recordScanSummary records how far a key scan got, and which members and
// ranges it skipped. Its arguments are the results of the scan.
func (c *collector) recordScanSummary(result scrub.Report, err error) {
	scan := &c.observations.KeyScan
	scan.NumKeysCompared = result.Keys
	scan.BytesRead = result.Bytes
	scan.Complete = err == nil && result.NumSkippedRanges == 0
	scan.ComparedAtOldRevision = result.HasLaggingMember()
	if result.ResumeKey != nil && scan.NumKeysCompared > 0 {
		scan.StoppedAtKey = c.FormatKey(result.ResumeKey, 0)
	}
	if errors.Is(err, scrub.ErrNoSpareVoter) {
		scan.SkipReasons = append(scan.SkipReasons, NoSpareVoterNotice())
	} else if err != nil && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
		scan.SkipReasons = append(scan.SkipReasons,
			report.Noticef(report.CodeScanIncomplete, "The key scan stopped early: %v.", err))
	}

	for _, skipped := range result.SkippedMembers {
		id := skipped.ID
		if !skipped.ComparedAtOldRevision {
			scan.SkippedMembers = append(scan.SkippedMembers, id)
		}
		if skipped.Reason == kvcheck.FutureRevision.Reason() {
			// The member's revision was behind the others. Add no reason here, because
			// keyScanGaps reports lagging members, and the revision check reports
			// revision offsets.
			continue
		}
		reason := skipped.Reason.Message()
		// A permanent problem, such as a rejected login, is the better explanation.
		if problem := c.Members.MemberProblem(skipped.ID); problem.IsPermanent() {
			reason = problem.Message
		}
		scan.SkipReasons = append(scan.SkipReasons, report.Noticef(report.CodeMemberNotCompared,
			"The keys of %s were not fully compared: %s.",
			c.observations.memberNames(id), reason).WithMembers(id.String()))
	}

	for _, skipped := range result.SkippedRanges {
		scan.SkipReasons = append(scan.SkipReasons, report.Noticef(report.CodeRangeSkipped,
			"The key range that starts at %s was not compared: %s.",
			c.FormatKey(skipped.From, 0), skipped.Reason.Message()))
	}
	if read, ok := c.Breaker.LastBrokenRead(); ok {
		scan.Complete = false
		scan.InterruptedReadMessages = append(scan.InterruptedReadMessages, read.Describe(c.formatRange))
		scan.DisconnectedMembers = append(scan.DisconnectedMembers, read.Member.ID)
	}
}

func (c *collector) formatRange(key, end []byte) (from, to string) {
	if end != nil {
		to = c.FormatKey(end, 0)
	}
	return c.FormatKey(key, 0), to
}

// recordKeyDivergence adds a divergent key to the observations, subject to
// maxReportedKeys.
func (c *collector) recordKeyDivergence(diff verify.Finding) {
	obs := &c.observations
	divergence := c.newKeyDivergence(diff)
	i := slices.IndexFunc(obs.Divergences, func(known Divergence) bool {
		return sameDisagreementPattern(known, divergence)
	})
	switch {
	case i < 0:
		// Put each new pattern first, so that the first few lines of the report
		// already name every divergent member.
		obs.Divergences = slices.Insert(obs.Divergences, 0, divergence)
	case len(obs.Divergences) < maxReportedKeys:
		obs.Divergences = append(obs.Divergences, divergence)
	default:
		obs.Divergences[i].NumOmittedKeys++
	}
}

// newKeyDivergence converts a key difference to its form in the report. Values
// may be secret, so it includes only their sizes and keyed hashes (the
// confidentiality guarantee in docs/design/guarantees.md).
func (c *collector) newKeyDivergence(diff verify.Finding) Divergence {
	divergence := newDivergence(diff)
	divergence.DisplayKey = c.FormatKey(diff.Key, diff.MaxCreateRevision())
	divergence.KeyForReport = divergence.DisplayKey
	if c.ReportKey != nil {
		divergence.KeyForReport = c.ReportKey(diff.Key, diff.MaxCreateRevision())
	}
	divergence.ComparedAtRevision = diff.Revision
	divergence.Subject = divergence.DisplayKey + " (" + diff.Fields.String() + ")"
	divergence.OnlyKeyRevisionsDiffer = diff.DiffersOnlyInRevisions()

	modRevision := func(group verify.Group) int64 {
		if group.KV == nil {
			return 0
		}
		return group.KV.ModRevision
	}
	var maxModRevision int64
	for _, group := range diff.Groups {
		maxModRevision = max(maxModRevision, modRevision(group))
	}

	var earlierValues [][]byte
	for i, group := range diff.Groups {
		reported := &divergence.Groups[i]
		reported.HasLatestKeyWrite = modRevision(group) == maxModRevision && !divergence.OnlyKeyRevisionsDiffer
		if group.KV == nil {
			continue
		}
		reported.Record = c.newKeyMetadata(group.KV)
		isSameValue := func(value []byte) bool { return bytes.Equal(value, group.KV.Value) }
		if earlierValues != nil && !slices.ContainsFunc(earlierValues, isSameValue) {
			reported.DataDescription = "a different value, " + reported.DataDescription
		}
		earlierValues = append(earlierValues, group.KV.Value)
	}
	return divergence
}

func (c *collector) newKeyMetadata(kv *verify.KV) *report.KeyMetadata {
	const hashBytes = 16
	mac := hmac.New(sha256.New, []byte(c.valueHMACKey))
	mac.Write(kv.Value)
	record := &report.KeyMetadata{
		ValueSizeBytes: len(kv.Value),
		ValueHash:      hex.EncodeToString(mac.Sum(nil)[:hashBytes]),
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
	}
	if kv.Lease != 0 {
		record.Lease = fmt.Sprintf("%016x", uint64(kv.Lease))
	}
	return record
}

// sameDisagreementPattern reports whether two divergences split the members
// into the same groups, have the key and its newest write in the same groups,
// and either both or neither differ only in revisions.
func sameDisagreementPattern(a, b Divergence) bool {
	return a.OnlyKeyRevisionsDiffer == b.OnlyKeyRevisionsDiffer &&
		slices.EqualFunc(a.Groups, b.Groups, func(x, y AgreeingGroup) bool {
			return x.HasLatestKeyWrite == y.HasLatestKeyWrite && (x.Record == nil) == (y.Record == nil) &&
				slices.Equal(x.Members, y.Members)
		})
}
