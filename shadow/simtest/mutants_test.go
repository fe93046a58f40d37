package simtest

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A mutant is a source edit that removes one necessary condition from a
// comparison. The simulation must fail for every mutant. Otherwise a
// passing simulation would prove nothing about that condition.
type mutant struct {
	// name states the condition that the mutant removes.
	name string
	// file is the path of the source file, relative to the repository root.
	file string
	// original is the source text to replace. It must occur exactly once.
	original string
	// mutated replaces original. All mutants are compiled in together, so
	// it must behave like original unless the boolean MUTATED is true.
	mutated string

	// pkg is the directory of the test, relative to the repository root, or empty for this one.
	pkg string
	// test is the -run pattern of the test that must fail.
	test string
	// flags are further arguments for the test binary.
	flags []string
	// message is text that the output of the failed test must contain.
	message string
}

const (
	laggingTest  = "TestDetector_ToleratesLagAcrossMembershipChanges"
	scenarioTest = "TestDetector_RegressionScenarios/"
	countTest    = "TestDetector_CountsKeys/"
	grpcTest     = "TestDetector_GRPCConnectionScenarios/"

	fatalPeersTest = "TestVerification_SamplerDoesNotCrashSecondPeer/"

	majorityPkg = "shadow/majority"
	modelTest   = "TestComparator_MatchesModel"
	msgModel    = "the model says"

	sameClaimTest = "TestGate_ReusesOnlySameClaim/"
	oldRecordTest = "TestGate_WithholdsOldRecordOfConfirmedRange/"
)

var mutants = []mutant{
	{
		name:     "key check confirms a mismatch by reading again",
		file:     "shadow/compare/verdict.go",
		original: `confirmedResponses(successful, second, key)`,
		mutated:  `confirmedResponses(successful, second, key); if MUTATED { confirmed = successful }`,
		test:     grpcTest + "member_restarts_between",
		message:  msgFalsePositive,
	},
	{
		name:     "a Conn never redials",
		file:     "cluster/transport.go",
		original: `c.transport = p.cfg.NewTransport(p.url, func() { c.lose(true) })`,
		mutated: `var dial func()
			dial = func() {
				c.transport = p.cfg.NewTransport(p.url, func() { if MUTATED { go dial() } else { c.lose(true) } })
			}
			dial()`,
		test:    scenarioTest + "rollback_that_only_the_new_connections",
		message: msgFalsePositive,
	},
	// This condition matters only if a service mesh hides a restore, which the
	// random disruptions exclude.
	{
		name:     "a member that goes backwards ends its Conn",
		file:     "cluster/conn.go",
		original: `reported.isBehind(before)`,
		mutated:  `!MUTATED && reported.isBehind(before)`,
		test:     scenarioTest + "rollback_to_disk_snapshots",
		message:  msgFalsePositive,
	},
	{
		name:     "revision check requires a trusted commit index",
		file:     "shadow/monitor/ledger.go",
		original: `l.trust.isEstablished || s.Revision > previous.Revision`,
		mutated:  `MUTATED || l.trust.isEstablished || s.Revision > previous.Revision`,
		test:     scenarioTest + "restart_with_a_commit_index_below",
		message:  msgFalsePositive,
	},
	{
		name:     "revision check confirms both samples with later ones",
		file:     "shadow/monitor/poll.go",
		original: `confirmGaps(gaps, responded)`,
		mutated:  `if !MUTATED { confirmGaps(gaps, responded) }`,
		test:     scenarioTest + "rollback_that_hides",
		message:  msgFalsePositive,
	},
	{
		name:     "list check counts the entries that could explain a mismatch",
		file:     "shadow/monitor/lists.go",
		original: `m.nonWrites > atMost`,
		mutated:  `MUTATED || m.nonWrites > atMost`,
		test:     grpcTest + "lease_exists_only_while",
		message:  msgFalsePositive,
	},
	{
		name:     "list check reports only proved mismatches",
		file:     "shadow/monitor/lists.go",
		original: `m.proofs < requiredProofs`,
		mutated:  `!MUTATED && m.proofs < requiredProofs`,
		test:     laggingTest,
		message:  msgFalsePositive,
	},
	{
		name:     "list check counts only reads in log order",
		file:     "shadow/monitor/lists.go",
		original: `before.AppliedIndex < m.commit`,
		mutated:  `!MUTATED && before.AppliedIndex < m.commit`,
		test:     laggingTest,
		message:  msgFalsePositive,
	},
	{
		name:     "an unproved list mismatch leaves the monitor unsettled",
		file:     "shadow/monitor/monitor.go",
		original: `lists.isInDoubt() ||`,
		mutated:  `!MUTATED && lists.isInDoubt() ||`,
		test:     scenarioTest + "removed_member_reappears",
		message:  msgFalseAllClear,
	},
	{
		name:     "an unsettled monitor prevents a consistent verdict",
		file:     "shadow/incident/incident.go",
		original: `return !t.cfg.Monitor.IsSettled()`,
		mutated:  `return !MUTATED && !t.cfg.Monitor.IsSettled()`,
		test:     scenarioTest + "removed_member_reappears",
		message:  msgFalseAllClear,
	},
	{
		name:     "an unconfirmed key mismatch prevents a consistent verdict",
		file:     "shadow/incident/incident.go",
		original: `RecordMismatch() {`,
		mutated:  `RecordMismatch() { if MUTATED { return }`,
		test:     scenarioTest + "write_is_applied_with_a_wrong_value_just_before",
		message:  msgFalseAllClear,
	},
	{
		name:     "scan compares values",
		file:     "shadow/scan/pass.go",
		original: `Limit: w.limit,`,
		mutated:  `Limit: w.limit, KeysOnly: MUTATED,`,
		test:     scenarioTest + "check_finds_a_divergence",
		message:  "divergent keys that the check found",
	},
	{
		name:     "scan does not cover a member that missed a page",
		file:     "shadow/scan/pass.go",
		original: `maps.Copy(w.Missed, failed)`,
		mutated:  `if !MUTATED { maps.Copy(w.Missed, failed) }`,
		test:     scenarioTest + "member_that_rejects_the_scan",
		message:  "consistent before the member was scanned",
	},
	{
		name:     "a single read ends no finding while revisions are skewed",
		file:     "shadow/incident/findings.go",
		original: `|| t.hasRevisionSkew()`,
		mutated:  `|| !MUTATED && t.hasRevisionSkew()`,
		test:     scenarioTest + "skipped_write_of_a_constantly",
		message:  "triggered another scan",
	},
	{
		name:     "a finding reroutes without a tick",
		file:     "shadow/members.go",
		original: `case <-d.incidentChanged:`,
		mutated:  `case <-map[bool]chan struct{}{false: d.incidentChanged}[MUTATED]:`,
		test:     "TestDetector_ReroutesOnceAndWithoutDelay",
		message:  "after 0 routing updates",
	},
	{
		name:     "further findings cause no routing update",
		file:     "cluster/routes.go",
		original: `slices.Equal(ids, t.AvoidedMembers())`,
		mutated:  `!MUTATED && slices.Equal(ids, t.AvoidedMembers())`,
		test:     "TestDetector_ReroutesOnceAndWithoutDelay",
		message:  "want close after 1",
	},
	{
		name:     "bounds attribute a revision gap",
		file:     "shadow/monitor/gaps.go",
		original: `findings != nil`,
		mutated:  `!MUTATED && findings != nil`,
		test:     "TestDetector_AttributesGrowingGap/1",
		message:  "the gap is not attributed",
	},
	{
		name:     "scan reports keys although the gap has changed",
		file:     "shadow/scan/pass.go",
		original: `if len(page.Responses) == 0 {`,
		mutated: `if MUTATED && w.skewed != nil && !maps.Equal(w.skewed, w.RevisionsAtIndex(ctx, members)) {
				page.Differences = nil
			}
			if len(page.Responses) == 0 {`,
		test:    "TestDetector_NamesKeysWhileGapGrows",
		message: "was not named",
	},
	{
		name:     "different key counts are a finding",
		file:     "shadow/monitor/count.go",
		original: `if len(groups) > 1`,
		mutated:  `if !MUTATED && len(groups) > 1`,
		test:     countTest + "member_without_a_key",
		message:  "the number of keys was not reported",
	},
	{
		name:     "key count confirms a mismatch by counting again",
		file:     "shadow/monitor/count.go",
		original: `return !ok || second`,
		mutated:  `return !ok || !MUTATED && second`,
		test:     countTest + "count_that_is_not_repeated",
		message:  msgFalsePositive,
	},
	{
		name:     "keys are counted at a common revision",
		file:     "shadow/monitor/count.go",
		original: `resp := voter.CountKeys(`,
		mutated:  `revision := revision; if MUTATED { revision = 0 }; resp := voter.CountKeys(`,
		test:     countTest + "write_during",
		message:  msgFalsePositive,
	},
	{
		name:     "keys are counted at a limited rate",
		file:     "shadow/monitor/count.go",
		original: `!c.schedule.takeToken(time.Now())`,
		mutated:  `!MUTATED && !c.schedule.takeToken(time.Now())`,
		test:     countTest + "new_connections",
		message:  "the keys were counted",
	},
	{
		name:     "keys are not counted during a revision gap",
		file:     "shadow/monitor/count.go",
		original: `if c.incident.HasRevisionSkew()`,
		mutated:  `if !MUTATED && c.incident.HasRevisionSkew()`,
		test:     countTest + "nothing_is_counted",
		message:  "the keys were counted",
	},
	{
		name:     "an unchecked member ranks lower",
		file:     "cluster/routetable.go",
		original: `r.isUnchecked(p, state)`,
		mutated:  `!MUTATED && r.isUnchecked(p, state)`,
		test:     countTest + "member_waits",
		message:  "got new clients: true",
	},
	{
		name:     "ten probes end the wait for a check",
		file:     "cluster/restartcheck.go",
		original: `conn.passedProbes.Load() <= maxUncheckedProbes`,
		mutated:  `(MUTATED || conn.passedProbes.Load() <= maxUncheckedProbes)`,
		test:     countTest + "member_waits",
		message:  "got new clients: false",
	},
	{
		name:     "equal counts end the wait for a check",
		file:     "shadow/monitor/count.go",
		original: `c.cfg.Members.MarkChecked(checked...)`,
		mutated:  `if !MUTATED { c.cfg.Members.MarkChecked(checked...) }`,
		test:     countTest + "healthy_member",
		message:  "got new clients: false",
	},
	{
		name:     "a check needs a compared revision",
		file:     "shadow/monitor/count.go",
		original: `if slices.Contains(matching, conn)`,
		mutated:  `if MUTATED || slices.Contains(matching, conn)`,
		test:     countTest + "equal_counts_are",
		message:  "got new clients: true",
	},
	{
		name:     "only equal digests stand in for a revision",
		file:     "shadow/majority/matching.go",
		original: `if s.decide(`,
		mutated:  `if MUTATED || s.decide(`,
		test:     countTest + "different_digests",
		message:  "the check of m3 has the state 2",
	},
	{
		name:     "a denied count ends the wait for a check",
		file:     "shadow/monitor/count.go",
		original: `c.cfg.Members.MarkUncheckable(denied...)`,
		mutated:  `if !MUTATED { c.cfg.Members.MarkUncheckable(denied...) }`,
		test:     countTest + "for_a_denied",
		message:  "got new clients: false",
	},
	{
		name:     "a pause ends the wait for a check",
		file:     "shadow/detector.go",
		original: `SetRestartChecksEnabled(!paused)`,
		mutated:  `SetRestartChecksEnabled(MUTATED || !paused)`,
		test:     countTest + "for_paused",
		message:  "got new clients: false",
	},

	// These are the conditions of docs/design/majority.md.
	{
		name:     "only a voter vouches",
		file:     "shadow/majority/tally.go",
		original: `!slices.Contains(t.voters, peer)`,
		mutated:  `(!MUTATED && !slices.Contains(t.voters, peer))`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "an avoided member cannot dispute on its own",
		file:     "shadow/majority/tally.go",
		original: `!slices.Contains(t.avoided, id)`,
		mutated:  `(MUTATED || !slices.Contains(t.avoided, id))`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "a majority disputes even if it is avoided",
		file:     "shadow/majority/tally.go",
		original: `quorum.HasMajority(dissenters, t.voters)`,
		mutated:  `(!MUTATED && quorum.HasMajority(dissenters, t.voters))`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "only a voter vouches for itself",
		file:     "shadow/majority/tally.go",
		original: `slices.Contains(t.voters, member)`,
		mutated:  `(MUTATED || slices.Contains(t.voters, member))`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "members in dispute do not vouch",
		file:     "shadow/majority/tally.go",
		original: `case p.isDisputed(now):`,
		mutated:  `case p.isDisputed(now) && !(MUTATED && p.hasReached(s.last)):`,
		pkg:      majorityPkg,
		test:     "TestWatcher_WithholdsOnlyMinority",
		message:  "want withheld",
	},
	{
		name:     "both watches have reached the response",
		file:     "shadow/majority/tally.go",
		original: `p.equal.reached >= max(revision,`,
		mutated:  `(MUTATED || p.equal.reached >= revision) && p.equal.reached >= max(`,
		pkg:      majorityPkg,
		test:     "TestWatcher_HangCostsOneWait",
		message:  "got protected",
	},
	{
		name:     "both watches have reached the start of the comparison",
		file:     "shadow/majority/tally.go",
		original: `p.equal.after, firstRevision)`,
		mutated:  `map[bool]int64{false: p.equal.after}[MUTATED], firstRevision)`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "the comparison began in time",
		file:     "shadow/majority/tally.go",
		original: `p.equal.after <= s.after`,
		mutated:  `(MUTATED || p.equal.after <= s.after)`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "the comparison began before a write",
		file:     "shadow/majority/gate.go",
		original: `s.after--`,
		mutated:  `if !MUTATED { s.after-- }`,
		pkg:      majorityPkg,
		test:     "TestWatcher_ComparesAnewAfterRestart",
		message:  "got protected",
	},
	{
		name:     "a write is a read only if its revision preceded the request",
		file:     "shadow/majority/call.go",
		original: `return slices.ContainsFunc(c.atStart.pairs,`,
		mutated: `if MUTATED { c.atStart = c.gate.watcher.latest.Load() }
			return slices.ContainsFunc(c.atStart.pairs,`,
		pkg:     majorityPkg,
		test:    "TestWatcher_ComparesAnewAfterRestart",
		message: "got protected",
	},
	{
		name:     "a linearizable response has reached the committed revision",
		file:     "shadow/majority/call.go",
		original: `c.gate.held.require(c.committed)`,
		mutated:  `if !MUTATED { c.gate.held.require(c.committed) }`,
		pkg:      majorityPkg,
		test:     "TestGate_WithholdsReadAfterSkippedWrite",
		message:  "got protected",
	},
	{
		name:     "a minority commits no revision",
		file:     "shadow/majority/recent.go",
		original: `return revisions[i]`,
		mutated:  `if MUTATED { i = len(revisions) - 1 }; return revisions[i]`,
		pkg:      majorityPkg,
		test:     "TestGate_RequiresNoRevisionThatOnlyMinorityHasReached",
		message:  "got unprotected",
	},
	{
		name:     "half of the voters are too few",
		file:     "shadow/majority/tally.go",
		original: `case quorum.IsMajority(numCompared,`,
		mutated:  `case MUTATED && 2*numCompared == len(t.voters), quorum.IsMajority(numCompared,`,
		pkg:      majorityPkg,
		test:     "TestWatcher_FollowsVoters",
		message:  "got protected",
	},
	{
		name:     "a range is confirmed by its content",
		file:     "shadow/majority/claim/claim.go",
		original: `return ContentOf(c.KeysOnly,`,
		mutated:  `return MUTATED || ContentOf(c.KeysOnly,`,
		pkg:      majorityPkg,
		test:     "TestGate_WithholdsDamagedRecords",
		message:  "got protected",
	},
	{
		name:     "a response is no evidence",
		file:     "shadow/majority/verify.go",
		original: `return voteNoObjection, nil`,
		mutated:  `if MUTATED { return voteDiffers, nil }; return voteNoObjection, nil`,
		pkg:      majorityPkg,
		test:     "TestGate_TakesNoResponseAsEvidence",
		message:  "got withheld",
	},
	{
		name:     "a watch confirms only the same record",
		file:     "shadow/majority/recent.go",
		original: `return v.digest == c.Digest`,
		mutated:  `return MUTATED || v.digest == c.Digest`,
		pkg:      majorityPkg,
		test:     "TestGate_LooksUpRecentKeys",
		message:  "got protected",
	},
	{
		name:     "digests are compared",
		file:     "shadow/majority/comparator.go",
		original: `theirs.digests[slot] != digest`,
		mutated:  `!MUTATED && theirs.digests[slot] != digest`,
		pkg:      majorityPkg,
		test:     "TestWatcher_WithholdsOnlyMinority",
		message:  "got protected",
	},
	{
		name:     "a revision is compared once both watches have it",
		file:     "shadow/majority/comparator.go",
		original: `theirs.last < revision`,
		mutated:  `!MUTATED && theirs.last < revision`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "a difference ends the equal interval",
		file:     "shadow/majority/comparator.go",
		original: `p.equal.after = revision + 1`,
		mutated:  `if !MUTATED { p.equal.after = revision + 1 }`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "a forgotten digest ends the equal interval",
		file:     "shadow/majority/comparator.go",
		original: `p.equal.after = max(p.equal.after, revision)`,
		mutated:  `if !MUTATED { p.equal.after = max(p.equal.after, revision) }`,
		pkg:      majorityPkg,
		test:     "TestComparator_ComparesOnlyDigests",
		message:  "got agreed",
	},
	{
		name:     "an interval ends with its watch",
		file:     "shadow/majority/comparator.go",
		original: `p.equal, p.differs = agreement{}, false`,
		mutated:  `if !MUTATED { p.equal, p.differs = agreement{}, false }`,
		pkg:      majorityPkg,
		test:     modelTest,
		message:  msgModel,
	},
	{
		name:     "a dispute on the latest revision is renewed",
		file:     "shadow/majority/comparator.go",
		original: `c.pairs[i].disputedAt = now`,
		mutated:  `if !MUTATED { c.pairs[i].disputedAt = now }`,
		pkg:      majorityPkg,
		test:     "TestWatcher_WithholdsDuringIdleTie",
		message:  "want withheld",
	},
	{
		name:     "a watch skips and repeats no revision",
		file:     "shadow/feed/feed.go",
		original: `events[n].GetKv().GetModRevision() == last`,
		mutated:  `((MUTATED && n == 0) || events[n].GetKv().GetModRevision() == last)`,
		pkg:      "shadow/feed",
		test:     "TestSplitByRevision",
		message:  "accepted: true",
	},
	{
		name:     "a voter that stays behind is read",
		file:     "shadow/majority/lag.go",
		original: `highest > ours.Revision`,
		mutated:  `!MUTATED && highest > ours.Revision`,
		pkg:      majorityPkg,
		test:     "TestWatcher_WithholdsDuringIdleTie",
		message:  "want withheld",
	},
	{
		name:     "only a linearizable read shows that a voter is behind",
		file:     "shadow/majority/lag.go",
		original: `theirs.Revision <= resp.`,
		mutated:  `!MUTATED && theirs.Revision <= resp.`,
		pkg:      majorityPkg,
		test:     "TestWatcher_WaitsForLaggingPeer",
		message:  "got withheld",
	},
	{
		name:     "the voter that is ahead responds again",
		file:     "shadow/majority/lag.go",
		original: `status.Err != nil`,
		mutated:  `!MUTATED && status.Err != nil`,
		pkg:      majorityPkg,
		test:     "TestWatcher_DisputeNeedsSecondResponse",
		message:  "got 1 disputes",
	},
	{
		name:     "the voter that is ahead is still the same process",
		file:     "shadow/majority/lag.go",
		original: `status.Conn != theirs.Conn`,
		mutated:  `!MUTATED && status.Conn != theirs.Conn`,
		pkg:      majorityPkg,
		test:     "TestWatcher_DisputeNeedsSecondResponse",
		message:  "got 1 disputes",
	},
	{
		name:     "the connection of the member's watch is alive",
		file:     "shadow/majority/gate.go",
		original: `conn.Alive()`,
		mutated:  `MUTATED || conn.Alive()`,
		pkg:      majorityPkg,
		test:     "TestGate_IgnoresWatchesFromBeforeRestore",
		message:  "got protected",
	},
	{
		name:     "a response has the cluster's ID",
		file:     "shadow/majority/gate.go",
		original: `g.held.clusterID != s.clusterID`,
		mutated:  `!MUTATED && g.held.clusterID != s.clusterID`,
		pkg:      majorityPkg,
		test:     "TestGate_DoesNotProtectOtherCluster",
		message:  "got protected",
	},
	{
		name:     "a confirmed claim has the same records",
		file:     "shadow/majority/confirmed.go",
		original: `c.Content}`,
		mutated:  `map[bool]claim.Content{false: c.Content}[MUTATED]}`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "other_records",
		message:  "got protected",
	},
	{
		name:     "a confirmed claim has the same key",
		file:     "shadow/majority/confirmed.go",
		original: `maphash.Bytes(digestSeed, c.Key)`,
		mutated:  `map[bool]uint64{false: maphash.Bytes(digestSeed, c.Key)}[MUTATED]`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "other_key",
		message:  "got protected",
	},
	{
		name:     "a confirmed claim has the same range end",
		file:     "shadow/majority/confirmed.go",
		original: `maphash.Bytes(digestSeed, c.End)`,
		mutated:  `map[bool]uint64{false: maphash.Bytes(digestSeed, c.End)}[MUTATED]`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "other_end",
		message:  "got protected",
	},
	{
		name:     "a keys-only read confirms no values",
		file:     "shadow/majority/confirmed.go",
		original: `c.KeysOnly`,
		mutated:  `!MUTATED && c.KeysOnly`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "keys_only",
		message:  "got protected",
	},
	{
		name:     "an earlier read confirms only claims about records",
		file:     "shadow/majority/confirmed.go",
		original: `c.Kind != claim.Records`,
		mutated:  `!MUTATED && c.Kind != claim.Records`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "equality_after_records",
		message:  "got protected",
	},
	{
		name:     "only claims about records are remembered",
		file:     "shadow/majority/verify.go",
		original: "c.Kind == claim.Records {\n\t\tconfirmed",
		mutated:  "(MUTATED || c.Kind == claim.Records) {\n\t\tconfirmed",
		pkg:      majorityPkg,
		test:     sameClaimTest + "records_after_equality",
		message:  "got protected",
	},
	{
		name:     "only exact confirmations are remembered",
		file:     "shadow/majority/verify.go",
		original: `cast == voteConfirms &&`,
		mutated:  `(MUTATED || cast == voteConfirms) &&`,
		pkg:      majorityPkg,
		test:     sameClaimTest + "contradicted_records",
		message:  "got protected",
	},
	{
		name:     "no key has changed in a confirmed range",
		file:     "shadow/majority/confirmed.go",
		original: `change.key.Overlaps(keys)`,
		mutated:  `!MUTATED && change.key.Overlaps(keys)`,
		pkg:      majorityPkg,
		test:     oldRecordTest + "remembered_change",
		message:  "got protected",
	},
	{
		name:     "the remembered changes begin early enough",
		file:     "shadow/majority/confirmed.go",
		original: `from < s.after`,
		mutated:  `!MUTATED && from < s.after`,
		pkg:      majorityPkg,
		test:     oldRecordTest + "change_before_the_watch",
		message:  "got protected",
	},
	{
		name:     "the remembered changes reach far enough",
		file:     "shadow/majority/confirmed.go",
		original: `to > s.reached`,
		mutated:  `!MUTATED && to > s.reached`,
		pkg:      majorityPkg,
		test:     oldRecordTest + "undelivered_change",
		message:  "got protected",
	},
	{
		name:     "an evicted change moves the lower bound",
		file:     "shadow/majority/confirmed.go",
		original: `s.after, s.changes = s.changes[0].revision, s.changes[1:]`,
		mutated:  `if !MUTATED { s.after = s.changes[0].revision }; s.changes = s.changes[1:]`,
		pkg:      majorityPkg,
		test:     oldRecordTest + "evicted_change",
		message:  "got protected",
	},
	{
		name:     "a confirmation comes from the connection of the watch",
		file:     "shadow/majority/confirmed.go",
		original: `!s.conn.Alive()`,
		mutated:  `!MUTATED && !s.conn.Alive()`,
		pkg:      majorityPkg,
		test:     "TestConfirmedClaims_IgnoresAnswerAfterConnectionEnds",
		message:  "the answer was added",
	},
	{
		name:     "confirmed claims end with their watch",
		file:     "shadow/majority/watch.go",
		original: `v.confirmed.Store(nil)`,
		mutated:  `if !MUTATED { v.confirmed.Store(nil) }`,
		pkg:      majorityPkg,
		test:     "TestGate_ConfirmationEndsWithWatch",
		message:  "got protected",
	},
	{
		name:     "a sample waits for the verification of its key",
		file:     "shadow/sampler/compare.go",
		original: `canWait && l.cfg.Comparer.Breaker.IsBeingVerified(`,
		mutated:  `!MUTATED && canWait && l.cfg.Comparer.Breaker.IsBeingVerified(`,
		test:     fatalPeersTest + "get,no_hiccup,m2",
		message:  msgBothPeersCrashed,
	},
	{
		name:     "a sample waits for a verification that has yet to start",
		file:     "shadow/majority/gate.go",
		original: `g.records.announceClaims()`,
		mutated:  `if !MUTATED { g.records.announceClaims() }`,
		test:     fatalPeersTest + "peers_lag",
		message:  msgBothPeersCrashed,
	},
}

// A seed fixes the cluster and its disruptions, but not the order in which
// goroutines run, so it catches a mutant only with some probability. Even if it
// works only a third of the time, maxAttempts runs miss less than once in 100,000.
const maxAttempts = 30

// TestMutants checks that each mutant's test passes without the mutant and fails
// with it.
func TestMutants(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	overlay, binaries := writeOverlay(t, mutateSources(t)), map[string]string{}
	hasPassed := map[string]bool{}
	for _, m := range slices.Concat(mutants, checksumMutants, trustMutants, adviceMutants()) {
		if binaries[m.pkg] == "" {
			binaries[m.pkg] = buildTests(t, m.dir(), overlay)
		}
		binary := binaries[m.pkg]
		t.Run(m.name, func(t *testing.T) {
			if !hasPassed[m.pkg+m.test] {
				if out, err := m.runTest(t, binary, false); err != nil {
					t.Fatalf("the test fails without the mutant: %v\n%s", err, out)
				}
				hasPassed[m.pkg+m.test] = true
			}
			for attempt := range maxAttempts {
				if m.isCaught(t, binary) {
					t.Logf("caught in run %d", attempt+1)
					return
				}
			}
			t.Errorf("%s missed the mutant %d times", m.test, maxAttempts)
		})
	}
}

func (m mutant) dir() string {
	return filepath.Join("../..", cmp.Or(m.pkg, "shadow/simtest"))
}

func (m mutant) isCaught(t *testing.T, binary string) bool {
	out, err := m.runTest(t, binary, true)
	return err != nil && strings.Contains(out, m.message)
}

// runTest runs the mutant's test once, and returns its output.
func (m mutant) runTest(t *testing.T, binary string, isMutated bool) (string, error) {
	cmd := exec.CommandContext(t.Context(), binary, "-test.run="+m.test, "-test.timeout=5m")
	cmd.Args = append(cmd.Args, m.flags...)
	cmd.Dir = m.dir()
	if isMutated {
		cmd.Env = append(os.Environ(), "MUTANT="+m.name)
	}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// mutantSwitchSource is the format of a file that is added to each mutated
// package.
const mutantSwitchSource = `package %s
import "os"
var activeMutant = os.Getenv("MUTANT")
`

// mutateSources returns the source files with all mutants, by path. The
// environment variable MUTANT activates one by name.
func mutateSources(t *testing.T) map[string]string {
	sources := map[string]string{}
	for _, m := range slices.Concat(mutants, checksumMutants, trustMutants, adviceMutants()) {
		path := filepath.Join("../..", m.file)
		if sources[path] == "" {
			source, err := os.ReadFile(path)
			require.NoError(t, err)
			sources[path] = string(source)
		}
		if n := strings.Count(sources[path], m.original); n != 1 {
			t.Fatalf("%q occurs %d times in %s, want 1: update the mutant", m.original, n, m.file)
		}
		mutated := strings.ReplaceAll(m.mutated, "MUTATED", fmt.Sprintf("(activeMutant == %q)", m.name))
		sources[path] = strings.Replace(sources[path], m.original, mutated, 1)

		dir := filepath.Dir(path)
		sources[filepath.Join(dir, "mutant.go")] = fmt.Sprintf(mutantSwitchSource, filepath.Base(dir))
	}
	return sources
}

// buildTests builds the tests in dir, and returns the path of the binary.
func buildTests(t *testing.T, dir, overlay string) string {
	binary := filepath.Join(t.TempDir(), "mutants.test")
	build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s", "-overlay="+overlay, "-o="+binary, dir)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("the mutants do not compile: %v\n%s", err, out)
	}
	return binary
}

// writeOverlay returns the path of a file for the go command's -overlay flag,
// which gives each path in sources the corresponding content.
func writeOverlay(t *testing.T, sources map[string]string) string {
	write := func(content []byte) string {
		path := filepath.Join(t.TempDir(), "overlay")
		require.NoError(t, os.WriteFile(path, content, 0o600))
		return path
	}
	replacements := map[string]string{}
	for path, source := range sources {
		replacements[path] = write([]byte(source))
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replacements})
	require.NoError(t, err)
	return write(overlay)
}
