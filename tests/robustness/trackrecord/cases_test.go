package trackrecord

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// A testCase is a reproduction, applied to one etcd version. Each test case is
// one row of a results table.
type testCase struct {
	reproduction
	version string
}

// A reproduction describes how to make a member diverge, or how to make etcd
// violate an API guarantee, and what Parallax must then report. It can be shared
// by test cases for several etcd versions.
type reproduction struct {
	id          string // combined with the etcd version to form the name of a test case
	etcdIssue   string // the etcd issue number; empty if the fault is not an etcd bug
	description string // shown in the results table

	// fixedVersion is an etcd version that does not have the bug, on which the
	// control runs. If it is empty, reproduce runs its own control on the same
	// cluster before it injects the fault.
	fixedVersion string

	// upgradeVersion is the etcd version that reproduce upgrades members to,
	// if any.
	upgradeVersion string

	// isSlow restricts the reproduction to runs with FULL=1.
	isSlow bool

	// enableAuth turns on TLS and etcd authentication in the cluster.
	enableAuth bool

	// flags are passed to every member, unless violation is set.
	flags []string

	// relayPeerTraffic connects the members through trial.peers, unless violation is set.
	relayPeerTraffic bool

	// reproduce starts Parallax, causes the fault, and verifies Parallax's
	// reports.
	reproduce func(context.Context, *trial) error

	// violation is set if the members' data stays equal, and Parallax must
	// report a violation of an API guarantee. The remaining fields are then
	// unused.
	violation *violationScenario

	// latentDamage is set if only "parallax check" runs, and must report this kind of
	// difference. The remaining fields are then unused.
	latentDamage divergence.Kind

	inject.Expectations

	// checkPrefix is the key prefix under which "parallax check" must list
	// every divergent key. If it is empty, that command is not run.
	checkPrefix string
}

// controlObservationTime returns how long a control is watched for false
// positives. It is at least as long as Parallax is allowed to take to detect
// the real fault.
func (r reproduction) controlObservationTime() time.Duration {
	d := 3 * time.Second
	for _, finding := range r.Findings {
		d = max(d, finding.DetectionTarget)
	}
	return d
}

// allTestCases returns every test case, together with the findings that
// Parallax must report for it.
func allTestCases() []testCase {
	var cases []testCase
	add := func(r reproduction, versions ...string) {
		for _, version := range versions {
			cases = append(cases, testCase{reproduction: r, version: version})
		}
	}
	withEqualRevisions := func(findings ...inject.ExpectedFinding) inject.Expectations {
		return inject.Expectations{Findings: findings}
	}
	withDivergentRevisions := func(findings ...inject.ExpectedFinding) inject.Expectations {
		return inject.Expectations{Findings: findings, RevisionsDiverge: true}
	}
	revisionGap := inject.ExpectRevisionGap(inject.RevisionDetectionTarget)

	add(reproduction{
		id:           "18667-live",
		etcdIssue:    "18667",
		description:  "a client's transaction, a put with a get at a future revision, while clients write",
		fixedVersion: binary.Etcd37,
		reproduce:    reproduce18667UnderLoad,
		Expectations: withDivergentRevisions(inject.ExpectKeys(txnPrefix, divergence.MissingKey), revisionGap),
		checkPrefix:  txnPrefix,
	}, binary.Etcd35, binary.Etcd36)

	add(reproduction{
		id:           "18667-idle",
		etcdIssue:    "18667",
		description:  "the same transaction; then Parallax is started, as an observer, and nobody writes",
		fixedVersion: binary.Etcd37,
		reproduce:    reproduce18667OnIdleCluster,
		Expectations: withDivergentRevisions(inject.ExpectRevisionGap(inject.IdleDetectionTarget)),
		checkPrefix:  txnPrefix,
	}, binary.Etcd35, binary.Etcd36)

	add(reproduction{
		id:        "11651",
		etcdIssue: "11651",
		description: "authentication on, two `role grant-permission`, a restart of one member, " +
			"writes through the others",
		fixedVersion: binary.Etcd34,
		enableAuth:   true,
		reproduce:    reproduce11651,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  "/",
	}, binary.Etcd343)

	add(reproduction{
		id:           "11651-masked",
		etcdIssue:    "11651",
		description:  "the same, then transactions that only the stale member lets pass: the revisions are equal again",
		fixedVersion: binary.Etcd34,
		enableAuth:   true,
		reproduce:    reproduce11651WithEqualRevisions,
		Expectations: withEqualRevisions(inject.ExpectKeys(maskedPrefix, divergence.ChangedKey)),
		checkPrefix:  maskedPrefix,
	}, binary.Etcd343)

	add(reproduction{
		id:           "11651-early",
		etcdIssue:    "11651",
		description:  "the same grants and restart, before any write is lost",
		fixedVersion: binary.Etcd34,
		enableAuth:   true,
		reproduce:    reproduce11651BeforeLoss,
		latentDamage: divergence.AuthMismatch,
	}, binary.Etcd343)

	add(reproduction{
		id:           "22376",
		etcdIssue:    "22376",
		description:  "a transaction that deletes and recreates a key, and a compaction at its revision",
		fixedVersion: binary.Etcd355, // predates the bug, which has no fix
		reproduce:    reproduce22376,
		latentDamage: divergence.MissingRecord,
	}, binary.EtcdVersions()...)

	add(reproduction{
		id:           "14685",
		etcdIssue:    "14685",
		description:  "SIGKILL in the middle of an online defragmentation, under load",
		fixedVersion: binary.Etcd35,
		reproduce:    trigger14685.reproduce,
		isSlow:       true,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  stressPrefix,
	}, binary.Etcd355)

	add(reproduction{
		id:           "13766",
		etcdIssue:    "13766",
		description:  "SIGKILL while clients send transactions that compare many keys",
		fixedVersion: binary.Etcd35,
		reproduce:    trigger13766.reproduce,
		isSlow:       true,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  stressPrefix,
	}, binary.Etcd352)

	add(reproduction{
		id:           "17780",
		etcdIssue:    "17780",
		description:  "SIGKILL after a compaction has removed the newest records, with periodic commits postponed",
		fixedVersion: binary.Etcd35,
		reproduce:    reproduce17780,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  "/",
	}, binary.Etcd3513)

	add(reproduction{
		id:           "13514",
		etcdIssue:    "13514",
		description:  "many elections, a restore with etcdctl 3.4, writes, and a restart of one member",
		fixedVersion: binary.Etcd35,
		flags:        []string{clusterTokenFlag},
		reproduce:    reproduce13514,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  "/",
	}, binary.Etcd350)

	add(reproduction{
		id:               "20271",
		etcdIssue:        "20271",
		description:      "a member installs a raft snapshot during a defragmentation, and is restarted",
		fixedVersion:     binary.Etcd35,
		flags:            []string{snapshotCountFlag},
		relayPeerTraffic: true,
		reproduce:        reproduce20271,
		isSlow:           true,
		Expectations:     withDivergentRevisions(revisionGap),
		checkPrefix:      missedPrefix,
	}, binary.Etcd3516)

	add(reproduction{
		id:           "12535",
		etcdIssue:    "12535",
		description:  "a lease with a negative ID, a restart of one member, and a revocation: its key stays there",
		fixedVersion: binary.Etcd35,
		reproduce:    reproduce12535,
		Expectations: withDivergentRevisions(inject.ExpectKeys(revokedPrefix, divergence.ExtraKey), revisionGap),
		checkPrefix:  revokedPrefix,
	}, binary.Etcd352)

	add(reproduction{
		id:           "14571",
		etcdIssue:    "14571",
		description:  "authentication on, a member that joins through a raft snapshot, and a write by an ordinary user",
		fixedVersion: binary.Etcd35,
		enableAuth:   true,
		// The second flag saves the wait until a new cluster accepts membership changes.
		flags:        []string{"--snapshot-count=5", "--strict-reconfig-check=false"},
		reproduce:    reproduce14571,
		Expectations: withDivergentRevisions(inject.ExpectKeys(permittedPrefix, divergence.MissingKey), revisionGap),
		checkPrefix:  permittedPrefix,
	}, binary.Etcd355)

	add(reproduction{
		id:        "14009",
		etcdIssue: "14009",
		description: "SIGKILL of all members around a last write, `--force-new-cluster` on one of them, " +
			"and two join it",
		fixedVersion: binary.Etcd35,
		reproduce:    reproduce14009,
		Expectations: withDivergentRevisions(revisionGap),
		checkPrefix:  "/",
	}, binary.Etcd3521)

	add(reproduction{
		id:        "11689",
		etcdIssue: "11689",
		description: "authentication on, one member upgraded to " + binary.Etcd33 +
			", and a lease that expires: its key stays there",
		fixedVersion:   binary.Etcd33,
		upgradeVersion: binary.Etcd33,
		enableAuth:     true,
		reproduce:      reproduce11689,
		Expectations:   withDivergentRevisions(inject.ExpectKeys(expiredPrefix, divergence.ExtraKey)),
		checkPrefix:    "/",
	}, binary.Etcd32)

	add(reproduction{
		id:             "11689-idle",
		etcdIssue:      "11689",
		description:    "the same before Parallax starts, and then only three writes",
		fixedVersion:   binary.Etcd33,
		upgradeVersion: binary.Etcd33,
		enableAuth:     true,
		reproduce:      reproduce11689BeforeStart,
		Expectations:   withDivergentRevisions(inject.ExpectKeys(expiredPrefix, divergence.ExtraKey)),
		checkPrefix:    "/",
	}, binary.Etcd32)

	add(reproduction{
		id:        "22134",
		etcdIssue: "22134",
		description: "two members upgraded to " + binary.Etcd35 +
			", a NOSPACE alarm, and a put in a nested transaction: only the old member applies it",
		fixedVersion:   binary.Etcd35,
		upgradeVersion: binary.Etcd35,
		reproduce:      reproduce22134,
		Expectations:   withDivergentRevisions(revisionGap),
		checkPrefix:    nestedPrefix,
	}, binary.Etcd355)

	add(reproduction{
		id:        "11613",
		etcdIssue: "11613",
		description: "SIGKILL while a defragmentation copies leases, which are then revoked; " +
			"another defragmentation, a restart: they are back",
		fixedVersion: binary.Etcd34,
		reproduce:    reproduce11613,
		Expectations: withEqualRevisions(inject.ExpectLeases()),
	}, binary.Etcd343)

	for _, scenario := range inject.Scenarios() {
		r := reproduction{
			id:           scenario.ID,
			description:  scenario.Description,
			reproduce:    reproduceByInjection(scenario),
			Expectations: scenario.Expectations,
			checkPrefix:  scenario.Prefix,
		}
		if scenario.Findings[0].Category == "leases" {
			r.checkPrefix = "" // only a lease differs, so there are no keys to list
		}
		add(r, binary.EtcdVersions()...)
	}
	return append(cases, violationTestCases()...)
}

// name returns the name of the subtest.
func (tc testCase) name() string { return tc.id + "-" + tc.version }

// controlName returns the name under which the results of the test case's
// control are stored. It returns "" if the control is not a separate trial.
func (tc testCase) controlName() string {
	if tc.fixedVersion == "" {
		return ""
	}
	return tc.id + "-control-" + tc.fixedVersion
}

// versions returns the etcd versions that the test case and its control use.
func (tc testCase) versions() []string {
	return []string{tc.version, cmp.Or(tc.fixedVersion, tc.version), cmp.Or(tc.upgradeVersion, tc.version)}
}

// needsFull reports whether the test case is slow, or uses an etcd version that no
// other suite builds.
func (tc testCase) needsFull() bool {
	built := append(binary.KnownEtcdVersions(), binary.Etcd34, binary.Etcd355)
	return tc.isSlow || slices.ContainsFunc(tc.versions(), func(v string) bool { return !slices.Contains(built, v) })
}
