package diagnosis

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

type memberIDs = []quorum.MemberID

// memberGroups returns one group of agreeing members for each list of IDs.
func memberGroups(lists ...memberIDs) []AgreeingGroup {
	var groups []AgreeingGroup
	for _, list := range lists {
		groups = append(groups, AgreeingGroup{Members: list})
	}
	return groups
}

var testCommands = SuggestedCommands{
	Check:         "parallax check",
	CollectBundle: "parallax collect DIR",
	RunbookVariables: func(allURLs []string, keepURL string) string {
		return "ALL=" + strings.Join(allURLs, ",") + " KEEP=" + keepURL
	},
}

// healthyObservations returns the observations of a healthy three-member
// cluster that runs the given etcd version and is receiving writes.
func healthyObservations(version string) Observations {
	obs := Observations{
		ClusterID:        0xc,
		Voters:           memberIDs{1, 2, 3},
		LeasesEqual:      true,
		KeyScan:          ScanSummary{NumKeysCompared: 100, Complete: true},
		NextStepCommands: testCommands,
	}
	for _, id := range obs.Voters {
		numLeases := 2
		obs.Members = append(obs.Members, Member{
			ID: id, Name: "m" + id.String(), URL: "http://10.0.0." + id.String() + ":2379",
			Version: version, Leader: 1, RaftTerm: 2,
			CommitIndex: 200, AppliedIndex: 200, AppliedIndexAtDiagnosisStart: 120,
			Revision: 100, NumLeases: &numLeases,
			MemberList: []monitor.MemberInfo{{ID: 1, Name: "m1"}, {ID: 2, Name: "m2"}, {ID: 3, Name: "m3"}},
		})
	}
	return obs
}

func (o *Observations) updateAllMembers(update func(*Member)) {
	for i := range o.Members {
		update(&o.Members[i])
	}
}

// revisionDivergence returns a divergence in which the members in behind are
// gap revisions behind the members in ahead.
func revisionDivergence(behind, ahead memberIDs, gap int64) Divergence {
	return Divergence{
		DetectedBy:            verify.RuleRevision,
		RevisionGapLowerBound: gap,
		Groups: []AgreeingGroup{
			{Members: ahead, DataDescription: "ahead", StoreRevision: 100},
			{Members: behind, DataDescription: "behind", StoreRevision: 100 - gap},
		},
	}
}

var analyzeTests = []struct {
	name    string
	version string
	// modify turns the observations of a healthy cluster into the test's input.
	modify func(*Observations)

	wantVerdict   verify.Verdict
	wantCause     Cause
	wantDivergent []quorum.MemberID
	// wantCode, if set, is the code of a warning or an inconclusive reason.
	wantCode report.NoticeCode
	// wantType, if set, is the type of one of the reported differences.
	wantType report.DifferenceType
	// wantEvidence is a substring of the conclusion's evidence or notices.
	wantEvidence string
	// wantNextStep is a substring of the conclusion's next steps.
	wantNextStep string
	// wantIssues lists the etcd issues that must match the symptoms.
	wantIssues []int
}{
	{
		name:        "healthy cluster with writes",
		version:     "3.7.3",
		modify:      func(*Observations) {},
		wantVerdict: verify.Consistent,
	},
	{
		name:         "healthy cluster with more keys than can be compared in time",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.KeyScan.Complete = false },
		wantVerdict:  verify.Inconclusive,
		wantCode:     report.CodeScanIncomplete,
		wantNextStep: "no time limit: parallax check",
	},
	{
		name:    "the keys of one responding member could not be read",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.KeyScan.SkippedMembers = memberIDs{3}
			obs.KeyScan.SkipReasons = []report.Notice{{Code: report.CodeMemberNotCompared, MemberIDs: []string{"3"}}}
		},
		wantVerdict: verify.Inconclusive,
		wantCode:    report.CodeMemberNotCompared,
	},
	{
		name:        "a member was too far behind to be compared, and caught up later",
		version:     "3.7.3",
		modify:      func(obs *Observations) { obs.KeyScan.SkippedMembers = memberIDs{3} },
		wantVerdict: verify.Inconclusive,
		wantCode:    report.CodeMemberLagging,
	},
	{
		name:    "healthy cluster without keys",
		version: "3.6.16",
		modify: func(obs *Observations) {
			obs.updateAllMembers(func(m *Member) { m.Revision = 1 })
			obs.KeyScan = ScanSummary{Complete: true}
		},
		wantVerdict: verify.Consistent,
	},
	{
		name:    "etcd 13766: one member skipped entries",
		version: "3.5.1",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 7)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
		wantType:      report.RevisionOffset,
		wantIssues:    []int{12535, 13514, 13766, 13922, 14009, 14685, 17780, 18667},
	},
	{
		name:    "etcd 14685: the leader applied entries twice",
		version: "3.5.5",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{2, 3}, memberIDs{1}, 4)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{1},
		wantIssues:    []int{14009, 14571, 14685, 17780, 18667, 18799},
	},
	{
		name:    "each member was restored from a different snapshot",
		version: "3.6.16",
		modify: func(obs *Observations) {
			obs.updateAllMembers(func(m *Member) { m.AppliedIndex, m.AppliedIndexAtDiagnosisStart = 7, 7 })
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleRevision, RevisionGapLowerBound: 1000,
				Groups: []AgreeingGroup{
					{Members: memberIDs{1}, StoreRevision: 2004},
					{Members: memberIDs{2}, StoreRevision: 1004},
					{Members: memberIDs{3}, StoreRevision: 4},
				},
			}}
		},
		wantVerdict: verify.Divergent,
		wantCause:   CauseRestore,
	},
	{
		name:    "one member skipped entries and a learner has just joined",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members = append(obs.Members, Member{ID: 4, Learner: true, Leader: 1, AppliedIndex: 2})
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 7)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
	},
	{
		name:    "one member diverges and the others disagree on another key",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{
				{DetectedBy: verify.RuleKey, Subject: "a", Groups: memberGroups(memberIDs{1, 2}, memberIDs{3})},
				{DetectedBy: verify.RuleKey, Subject: "b",
					Groups: memberGroups(memberIDs{1}, memberIDs{2}, memberIDs{3})},
			}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{3},
	},
	{
		name:    "a key identifies the leader as divergent when revisions have no majority",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{
				revisionDivergence(memberIDs{1}, memberIDs{3}, 1),
				{DetectedBy: verify.RuleKey, Subject: "a", Groups: memberGroups(memberIDs{2, 3}, memberIDs{1})},
			}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{1},
	},
	{
		name:    "etcd 18667 on an idle cluster",
		version: "3.6.16",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{2}, memberIDs{1, 3}, 1)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{2},
		wantType:      report.RevisionOffset,
		wantIssues:    []int{18667},
	},
	{
		name:    "etcd 17780 with only one pair of members compared",
		version: "3.5.13",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1}, 2)}
		},
		wantVerdict: verify.Divergent,
		wantCause:   CauseApply,
		wantIssues:  []int{14009, 17780, 18667, 18799},
	},
	{
		name:    "etcd 11651: voters are unknown before 3.5",
		version: "3.4.3",
		modify: func(obs *Observations) {
			obs.Voters = nil
			obs.Divergences = []Divergence{
				revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 9),
				{
					DetectedBy: verify.RuleKey, Subject: `"a" (value)`,
					Groups: memberGroups(memberIDs{1, 2}, memberIDs{3}),
				},
			}
		},
		wantVerdict: verify.Divergent,
		wantCause:   CauseApply,
		wantIssues:  []int{11651, 12535, 14009, 17780, 18667},
	},
	{
		name:    "etcd 11651 with equal revisions but different keys",
		version: "3.4.7",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleKey, Subject: `"a" (value)`,
				Groups: []AgreeingGroup{
					{
						Members: memberIDs{1, 2}, DataDescription: "mod_revision 5",
						Record: &report.KeyMetadata{ModRevision: 5},
					},
					{Members: memberIDs{3}, DataDescription: "absent"},
				},
			}}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{3},
		wantType:      report.MissingKey,
		wantIssues:    []int{11651, 12535, 14009, 17780, 18667, 20271},
	},
	{
		name:    "etcd 12535: one member lost a lease",
		version: "3.5.2",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleLease, Subject: "ffffffffffffffff",
				Groups: []AgreeingGroup{
					{Members: memberIDs{1, 3}, DataDescription: "has the lease"},
					{Members: memberIDs{2}, DataDescription: "does not have it"},
				},
			}}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseLease,
		wantDivergent: memberIDs{2},
		wantType:      report.LeaseMismatch,
		wantIssues:    []int{12535},
	},
	{
		name:    "etcd 20967: a removed member reappears",
		version: "3.5.9",
		modify: func(obs *Observations) {
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleMembership, Subject: "9",
				Groups: []AgreeingGroup{
					{Members: memberIDs{1}, DataDescription: "lists it"},
					{Members: memberIDs{2, 3}, DataDescription: "does not"},
				},
			}}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseMembership,
		wantDivergent: memberIDs{1},
		wantIssues:    []int{19557, 20967},
	},
	{
		name:    "keys differ only in revisions and there is no leader",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.updateAllMembers(func(m *Member) { m.Leader = 0 })
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleKey, Subject: `"a" (mod_revision)`, OnlyKeyRevisionsDiffer: true,
				Groups: []AgreeingGroup{
					{Members: memberIDs{1}, DataDescription: "mod_revision 8"},
					{Members: memberIDs{2}, DataDescription: "mod_revision 7"},
				},
			}}
		},
		wantVerdict: verify.Divergent,
		wantCause:   CauseApply,
		wantType:    report.KeyRevisionMismatch,
	},
	{
		name:    "snapshot transfer within the majority adds a warning",
		version: "3.6.16",
		modify: func(obs *Observations) {
			obs.RaftSnapshotTransfers = []quorum.SnapshotTransfer{{From: 1, To: 3}}
			obs.Divergences = []Divergence{
				{DetectedBy: verify.RuleKey, Subject: "k", Groups: memberGroups(memberIDs{1, 3}, memberIDs{2})},
			}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{2},
		wantCode:      report.CodeSnapshotTransfer,
		wantIssues:    []int{18667},
	},
	{
		name:    "two of five members diverge",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Voters = memberIDs{1, 2, 3, 4, 5}
			obs.Members = append(obs.Members, Member{ID: 4, Leader: 1, AppliedIndex: 200},
				Member{ID: 5, Leader: 1, AppliedIndex: 200})
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleKey, Subject: "k",
				Groups: memberGroups(memberIDs{1, 2, 3}, memberIDs{4}, memberIDs{5}),
			}}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{4, 5},
	},
	{
		name:    "two members disagree without a majority",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Voters, obs.Members = obs.Voters[:2], obs.Members[:2]
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{2}, memberIDs{1}, 1)}
		},
		wantVerdict: verify.Divergent,
		wantCause:   CauseApply,
	},
	{
		name:    "one of five members diverges and two are unreachable",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Voters = memberIDs{1, 2, 3, 4, 5}
			obs.Members = append(obs.Members, Member{ID: 4, SkipReason: "unreachable"},
				Member{ID: 5, SkipReason: "unreachable"})
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2, 4}, 1)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
	},
	{
		name:    "one of three voters diverges while another voter is down and a learner responds",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[1].SkipReason = "it stopped answering"
			obs.Members = append(obs.Members, Member{ID: 4, Learner: true, Leader: 1, AppliedIndex: 200})
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 1)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
	},
	{
		name:    "the divergent member is down",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[2].SkipReason = "it stopped answering"
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 1)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
	},
	{
		name:    "the member to keep must be responding",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[0].SkipReason = "it stopped answering"
			obs.Divergences = []Divergence{revisionDivergence(memberIDs{3}, memberIDs{1, 2}, 1)}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseApply,
		wantDivergent: memberIDs{3},
		wantNextStep:  "KEEP=http://10.0.0.2:2379",
	},
	{
		name:    "an endpoint belongs to another cluster",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.UnusableEndpoints = []UnusableEndpoint{{
				URL:       "http://10.0.0.9:2379",
				ErrorKind: cluster.ProblemForeignCluster,
				Reason:    "belongs to cluster d, the others to c: take it out of --endpoints",
			}}
		},
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseMembership,
		wantEvidence: "belongs to cluster d",
	},
	{
		name:         "a member has no leader",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.Members[2].Leader = 0 },
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseReplication,
		wantEvidence: "m3 has no leader",
		wantCode:     report.CodeLeaderMismatch,
	},
	{
		name:         "members follow different leaders",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.Members[2].Leader = 3 },
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseReplication,
		wantEvidence: "m3 reports m3 as the leader",
	},
	{
		name:    "a lagging member makes no progress",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[1].AppliedIndex, obs.Members[1].AppliedIndexAtDiagnosisStart = 90, 90
		},
		wantVerdict: verify.Inconclusive,
		wantCause:   CauseReplication,
		wantEvidence: "m2 is at applied index 90 and is making no progress. " +
			"Another member had already reached index 120",
		wantCode: report.CodeReplicationLag,
	},
	{
		name:    "a lagging member is catching up",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[1].AppliedIndex, obs.Members[1].AppliedIndexAtDiagnosisStart = 110, 20
		},
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseReplication,
		wantEvidence: "catching up",
	},
	{
		name:         "CORRUPT alarm without a divergence",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.CorruptAlarmMembers = memberIDs{3} },
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseAlarm,
		wantEvidence: "for m3, but that is not proof",
		wantCode:     report.CodeAlarmUnexplained,
		wantNextStep: "parallax runbook alarm",
	},
	{
		name:    "a corrupt leader raises the CORRUPT alarm for both followers",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.CorruptAlarmMembers = memberIDs{2, 3}
			obs.Divergences = []Divergence{
				{DetectedBy: verify.RuleKey, Subject: "k", Groups: memberGroups(memberIDs{2, 3}, memberIDs{1})},
			}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{1},
		wantEvidence:  "although the majority that agrees includes m2 and m3",
	},
	{
		name:    "each key has a majority, but no two members agree on all keys",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.CorruptAlarmMembers = memberIDs{1}
			obs.Divergences = []Divergence{
				{DetectedBy: verify.RuleKey, Subject: "a", Groups: memberGroups(memberIDs{1, 2}, memberIDs{3})},
				{DetectedBy: verify.RuleKey, Subject: "b", Groups: memberGroups(memberIDs{1, 3}, memberIDs{2})},
			}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{2, 3},
		wantEvidence:  "for m1, but that is not proof",
		wantCode:      report.CodeNoMajority,
	},
	{
		name:    "the CORRUPT alarm blames one of two members while the third is down",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[2].SkipReason = "unreachable"
			obs.CorruptAlarmMembers = memberIDs{2}
			obs.Divergences = []Divergence{
				{DetectedBy: verify.RuleKey, Subject: "k", Groups: memberGroups(memberIDs{2}, memberIDs{1})},
			}
		},
		wantVerdict:  verify.Divergent,
		wantCause:    CauseStorage,
		wantEvidence: "for m2, but that is not proof",
	},
	{
		name:    "the leader diverges and one of five voters was not compared",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Voters = memberIDs{1, 2, 3, 4, 5}
			obs.Members = append(obs.Members, Member{ID: 4, Leader: 1, AppliedIndex: 200},
				Member{ID: 5, Leader: 1, AppliedIndex: 200})
			obs.Divergences = []Divergence{{
				DetectedBy: verify.RuleKey, Subject: "k",
				Groups: memberGroups(memberIDs{3, 4, 5}, memberIDs{1}),
			}}
		},
		wantVerdict:   verify.Divergent,
		wantCause:     CauseStorage,
		wantDivergent: memberIDs{1},
	},
	{
		name:    "NOSPACE alarm does not affect the verdict",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Alarms = map[string]memberIDs{"NOSPACE": {3}}
		},
		wantCode:    report.CodeAlarmActive,
		wantVerdict: verify.Consistent,
	},
	{
		name:         "a member disconnected during a read",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.KeyScan.InterruptedReadMessages = []string{"m2 was lost"} },
		wantVerdict:  verify.Inconclusive,
		wantIssues:   []int{22376},
		wantCause:    CauseMemberLost,
		wantEvidence: "m2",
		wantNextStep: "parallax runbook member-lost",
	},
	{
		name:    "member lists differ without confirmation",
		version: "3.7.3",
		modify: func(obs *Observations) {
			learner := monitor.MemberInfo{ID: 9, IsLearner: true}
			obs.Members[2].MemberList = append(slices.Clone(obs.Members[2].MemberList), learner)
		},
		wantVerdict:  verify.Inconclusive,
		wantCause:    CauseMembership,
		wantEvidence: "on m3 is: 1, 2, 3, 9 (learner)",
	},
	{
		name:         "a member is unreachable",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.Members[2].SkipReason = "unreachable" },
		wantVerdict:  verify.Inconclusive,
		wantEvidence: "could not query m3: unreachable",
		wantCode:     report.CodeMemberUnreachable,
	},
	{
		name:        "the cluster has one member",
		version:     "3.7.3",
		modify:      func(obs *Observations) { obs.Voters, obs.Members = obs.Voters[:1], obs.Members[:1] },
		wantVerdict: verify.Inconclusive,
		wantCode:    report.CodeTooFewMembers,
	},
	{
		name:    "reading keys is not permitted",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.KeyScan = ScanSummary{SkipReasons: []report.Notice{{Code: report.CodeMemberNotCompared}}}
		},
		wantVerdict: verify.Inconclusive,
		wantCode:    report.CodeMemberNotCompared,
	},
	{
		name:         "an idle cluster rejects linearizable reads",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.MembersWithUnverifiedRevision = memberIDs{1, 2} },
		wantVerdict:  verify.Inconclusive,
		wantEvidence: "m1 and m2 neither applied a write nor served a linearizable read",
	},
	{
		name:    "writes are too frequent to sample members at the same index",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.PairsWithInconclusiveRevisions = []monitor.MemberPair{{A: 1, B: 2}}
		},
		wantVerdict:  verify.Inconclusive,
		wantEvidence: "never observed at the same revision and raft index: m1 and m2",
	},
	{
		name:    "a learner is idle",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Members[2].Learner, obs.MembersWithUnverifiedRevision = true, memberIDs{3}
		},
		wantVerdict: verify.Consistent,
	},
	{
		name:    "one voter with learners that do not list leases",
		version: "3.7.3",
		modify: func(obs *Observations) {
			obs.Voters, obs.LeasesEqual = obs.Voters[:1], false
			for i := range obs.Members[1:] {
				obs.Members[i+1].Learner, obs.Members[i+1].NumLeases = true, nil
			}
		},
		wantVerdict: verify.Consistent,
	},
	{
		name:         "the diagnosis was interrupted",
		version:      "3.7.3",
		modify:       func(obs *Observations) { obs.Interrupted = true },
		wantVerdict:  verify.Inconclusive,
		wantEvidence: "interrupted",
	},
}

func TestAnalyze_DeterminesVerdictAndCause(t *testing.T) {
	for _, tc := range analyzeTests {
		t.Run(tc.name, func(t *testing.T) {
			obs := healthyObservations(tc.version)
			tc.modify(&obs)
			got := Analyze(obs)

			if got.Verdict != tc.wantVerdict || got.Cause != tc.wantCause ||
				!slices.Equal(got.DivergentMembers, tc.wantDivergent) || (got.Explanation == "") != (got.Cause == "") {
				t.Errorf("got %+v, want verdict %s, cause %q and divergent members %v",
					got, tc.wantVerdict, tc.wantCause, tc.wantDivergent)
			}
			if !evidenceContains(got, tc.wantEvidence) {
				t.Errorf("got %+v, want evidence that contains %q", got, tc.wantEvidence)
			}
			r := validReport(t, obs)
			if tc.wantCode != "" && !r.HasNotice(tc.wantCode) || string(r.Status) != fmt.Sprint(tc.wantVerdict) {
				t.Errorf("got %+v, want the status %s and the code %q", r, tc.wantVerdict, tc.wantCode)
			}
			hasWantedType := func(d report.Difference) bool { return d.Type == tc.wantType }
			if tc.wantType != "" && !slices.ContainsFunc(r.Differences, hasWantedType) {
				t.Errorf("got the differences %+v, want one of type %s", r.Differences, tc.wantType)
			}
			if !strings.Contains(strings.Join(got.NextSteps, "\n"), tc.wantNextStep) ||
				len(got.NextSteps) == 0 && got.Verdict != verify.Consistent {
				t.Errorf("next steps = %q, want a step that contains %q", got.NextSteps, tc.wantNextStep)
			}

			matching, _ := etcdbugs.PartitionBySymptoms(r)
			var matchingIssues []int
			for _, bug := range matching {
				matchingIssues = append(matchingIssues, bug.Issue)
			}
			if !slices.Equal(matchingIssues, tc.wantIssues) {
				t.Errorf("issues that match the symptoms = %v, want %v", matchingIssues, tc.wantIssues)
			}
		})
	}
}

// Combining symptoms such as lag, elections and alarms must never produce a
// divergent verdict (the no false positives guarantee).
func TestAnalyze_NeverDivergentWithoutConfirmedDifference(t *testing.T) {
	var symptoms []func(*Observations)
	for _, tc := range analyzeTests {
		obs := healthyObservations(tc.version)
		tc.modify(&obs)
		if len(obs.Divergences) == 0 {
			symptoms = append(symptoms, tc.modify)
		}
	}
	if len(symptoms) < 10 {
		t.Fatalf("only %d test cases have no divergence, want at least 10", len(symptoms))
	}

	for i, addFirst := range symptoms {
		for _, addSecond := range symptoms[:i] {
			obs := healthyObservations("3.6.16")
			addFirst(&obs)
			if len(obs.Members) == 3 {
				addSecond(&obs)
			}
			if c := Analyze(obs); c.Verdict == verify.Divergent || len(c.DivergentMembers) > 0 {
				t.Fatalf("false positive: %+v", c)
			}
		}
	}
}

// Every check must pass on a healthy cluster, and a divergence that it confirms
// must point to the check's own section of the runbook.
func TestAnalyze_HandlesEveryRule(t *testing.T) {
	for _, info := range monitor.Rules {
		obs := healthyObservations("3.7.3")
		if reasons := obs.inconclusiveReasons(info.Rule); reasons != nil && info.Rule != verify.RuleKey {
			t.Errorf("rules.go: inconclusiveReasons(%s) = %q for a healthy cluster, want nil", info.Rule, reasons)
		}

		obs.Divergences = []Divergence{
			{DetectedBy: info.Rule, Groups: memberGroups(memberIDs{1, 2}, memberIDs{3})},
		}
		if c := Analyze(obs); string(c.Cause) != info.RunbookSection || c.Explanation != info.Summary {
			t.Errorf("%s is diagnosed as %s: %s", info.Rule, c.Cause, c.Explanation)
		}
		if !strings.Contains(docs.Runbook, `<a id="`+info.RunbookSection+`">`) {
			t.Errorf("docs/runbook.md has no section %q for %s", info.RunbookSection, info.Rule)
		}
	}
}

func TestAnalyze_DoesNotBlameStorageAloneOnVersionWithTxnBug(t *testing.T) {
	for version, want := range map[string]bool{"3.5.35": true, "3.6.16": true, "3.7.3": false} {
		c := Analyze(Observations{
			Members:          []Member{{ID: 1, Version: version}, {ID: 2, Version: version}},
			Divergences:      []Divergence{{DetectedBy: verify.RuleKey, Groups: make([]AgreeingGroup, 2)}},
			NextStepCommands: SuggestedCommands{RunbookVariables: func([]string, string) string { return "" }},
		})
		if got := c.Explanation == storageOrTxnSummary; got != want || c.Cause != CauseStorage {
			t.Errorf("etcd %s: got the cause %q: %s", version, c.Cause, c.Explanation)
		}
	}
}
