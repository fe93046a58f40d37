package repair

import (
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// A repairCase is a failure that an operator has to recover from.
type repairCase struct {
	name string
	// runsByDefault selects the case even without the -all flag.
	runsByDefault bool
	// trialName, if not empty, is the name under which TestTrial offers the
	// case. The setup of such a case must not set any hooks.
	trialName string

	size                int // the number of members; the default is 3
	platform            simhost.Platform
	hasSeparateWAL      bool
	hasAuth             bool
	hasNoKubernetesData bool
	// setup puts the cluster into the state in which the operator finds it.
	setup func(*environment)

	// readsText makes the operator perform each step with text output, after
	// previewing it as JSON. Otherwise, it performs the step with JSON output,
	// which takes half as long, and formats the text from the report.
	readsText bool
	// isDownPermanently tells the operator that the member that is down will
	// never start again.
	isDownPermanently bool
	// hasLostDisks tells the operator that a member that cannot be inspected or
	// started has lost its data.
	hasLostDisks bool
	// maxRepetitions, if not zero, replaces the constant of that name.
	maxRepetitions int

	// hasHealthyMajority requires that only the snapshot and a leadership
	// transfer precede the first stop.
	hasHealthyMajority bool
	// isOneOfThree means that one of three running members has diverged. It
	// implies hasHealthyMajority, and limits the length of the output.
	isOneOfThree bool
	// discardsWrites requires that some acknowledged write reached only a
	// divergent member.
	discardsWrites bool
	// lostKey, if not empty, is a key that the final lost-keys must list.
	lostKey string
	// isFinal, if non-nil, means that Parallax cannot complete the repair. It
	// recognizes the report that says so.
	isFinal func(*report.Report) bool
}

// soleKey is the key of a value that only the divergent member has.
const soleKey = "/registry/configmaps/default/sole"

var repairCases = []repairCase{
	{name: "one member diverged", readsText: true, isOneOfThree: true, setup: corruptLastMember},
	{name: "revision gap, clients lose writes", isOneOfThree: true, discardsWrites: true,
		setup: func(env *environment) { env.dropRevisions(env.hosts[2]) }},
	{name: "kubeadm, revision gap", readsText: true, trialName: "one-divergent", platform: simhost.Kubeadm,
		isOneOfThree: true, discardsWrites: true,
		setup: func(env *environment) { env.dropRevisions(env.hosts[0]) }},
	{name: "no Kubernetes data, leader has a revision gap", runsByDefault: true, hasNoKubernetesData: true,
		isOneOfThree: true, discardsWrites: true,
		setup: func(env *environment) {
			env.dropRevisions(env.hosts[2])
			env.makeLeader(env.hosts[2])
		}},
	{name: "authentication, revision gap", hasAuth: true, isOneOfThree: true, discardsWrites: true,
		setup: func(env *environment) { env.dropRevisions(env.hosts[2]) }},
	{name: "etcd issue 18667 and a retry", isOneOfThree: true, discardsWrites: true, lostKey: soleKey,
		setup: retryAfterIssue18667},
	{name: "operator follows the hint for lost keys", isOneOfThree: true, lostKey: soleKey,
		setup: followLostKeysHint},
	{name: "leader diverged, follower down and 16,000 writes behind", setup: func(env *environment) {
		corruptLastMember(env)
		env.makeLeader(env.hosts[2])
		env.stopAndWrite(env.hosts[1], 16_000)
	}},
	{name: "leader diverged, follower down and fails to start", readsText: true, setup: failToStartKeptMember},
	{name: "leader diverged, alarm blames healthy members", runsByDefault: true, isOneOfThree: true,
		setup: func(env *environment) { raiseCorruptAlarm(env, env.hosts[2]) }},
	{name: "kubeadm, leader diverged, alarm", readsText: true, trialName: "leader-alarm", platform: simhost.Kubeadm,
		isOneOfThree: true,
		setup:        func(env *environment) { raiseCorruptAlarm(env, env.hosts[0]) }},
	{name: "two of five diverged", trialName: "two-of-five", size: 5, hasHealthyMajority: true, discardsWrites: true,
		setup: damageTwoOfFive},
	{name: "two of five diverged, leader changes on join", size: 5,
		hasHealthyMajority: true, discardsWrites: true,
		setup: func(env *environment) {
			damageTwoOfFive(env)
			env.hooks.afterStep[report.ActionAddLearner] = env.transferLeadership
			env.hooks.afterStep[report.ActionStartLearner] = env.transferLeadership
		}},
	{name: "one of three diverged, the other two crash", setup: func(env *environment) {
		corruptLastMember(env)
		env.hooks.afterStep[report.ActionSaveSnapshot] = func() {
			env.must(errors.Join(env.hosts[0].Kill(), env.hosts[1].Kill()))
		}
	}},
	{name: "one of five diverged, three others crash", size: 5, setup: func(env *environment) {
		corruptLastMember(env)
		env.hooks.afterStep[report.ActionSaveSnapshot] = func() {
			env.must(errors.Join(env.hosts[1].Kill(), env.hosts[2].Kill(), env.hosts[3].Kill()))
		}
	}},
	{name: "one of two diverged", size: 2, setup: corruptLastMember},
	{name: "wiped member accepts writes", hasHealthyMajority: true, discardsWrites: true,
		setup: func(env *environment) { env.wipeAndBootstrap(env.hosts[2], "--initial-cluster-token=new") }},
	{name: "wiped first member accepts writes under its old ID", hasHealthyMajority: true, discardsWrites: true,
		setup: func(env *environment) { env.wipeAndBootstrap(env.hosts[0]) }},
	{name: "one diverged, operator makes mistakes", discardsWrites: true, setup: func(env *environment) {
		env.dropRevisions(env.hosts[2])
		env.makeMistakes()
		env.hooks.afterStep[report.ActionStartLearner] = func() { // restart the leader
			if leader, err := env.Leader(env.Context()); err == nil {
				host := env.hostNamed(leader.Name)
				env.must(errors.Join(host.Stop(), host.Start()))
			}
		}
	}},
	{name: "learner crashes before promotion", hasHealthyMajority: true, setup: func(env *environment) {
		corruptLastMember(env)
		env.hooks.afterStep[report.ActionStartLearner] = func() { env.must(env.hosts[2].Kill()) }
	}},
	{name: "learner crashes before promotion and fails to restart", hasHealthyMajority: true, maxRepetitions: 200,
		setup: func(env *environment) {
			host := env.hosts[2]
			corruptLastMember(env)
			env.hooks.afterStep[report.ActionStartLearner] = func() {
				host.SetBroken(true)
				env.must(host.Kill())

				// The host is fixed once the learner has been removed.
				env.hooks.afterStep[report.ActionRemove] = func() { host.SetBroken(false) }
			}
		}},
	{name: "one diverged, snap directory moved as etcd.io advises", setup: func(env *environment) {
		host := env.hosts[2]
		corruptLastMember(env)
		env.hooks.afterStep[report.ActionSaveSnapshot] = func() {
			// The member either exits, or replays its log if the log is still
			// complete.
			env.must(host.Stop())
			env.must(os.Rename(filepath.Dir(host.Member.DBPath()), host.Member.DataDir+"/snap.old"))
			env.must(host.Start())
		}
	}},
	{name: "one diverged and removed manually", setup: func(env *environment) {
		corruptLastMember(env)
		env.hooks.afterStep[report.ActionSaveSnapshot] = func() {
			_, err := env.Members[0].Client().MemberRemove(env.Context(), env.Members[2].ID)
			env.must(err)
		}
	}},
	{name: "kubeadm, leader diverged, follower down", runsByDefault: true, trialName: "divergent-and-down",
		platform: simhost.Kubeadm, setup: corruptLeaderAndStopFollower},
	{name: "separate WAL directory, leader diverged, follower down", platform: simhost.Kubeadm, hasSeparateWAL: true,
		setup: corruptLeaderAndStopFollower},
	{name: "disk lost, no divergence", isDownPermanently: true, setup: func(env *environment) {
		env.stopAndWrite(env.hosts[2], 200)
		env.must(os.RemoveAll(env.Members[2].DataDir))
	}},
	{name: "failing disk, member stopped permanently", runsByDefault: true, isDownPermanently: true,
		setup: func(env *environment) {
			env.stopAndWrite(env.hosts[2], 200) // as "parallax runbook replace" advises
		}},
	{name: "one diverged, one down, both lose their disks", hasLostDisks: true,
		isFinal: func(r *report.Report) bool {
			// Parallax cannot tell that the disks are lost, so it may still offer
			// to start a member as well.
			plan := planOf(r)
			return plan != nil && len(plan.QuorumLossDetails) > 0 &&
				strings.Contains(repairtext.FormatNextStep(plan), "parallax runbook restore")
		},
		setup: func(env *environment) {
			corruptLastMember(env)
			env.stopAndWrite(env.hosts[1], 200)
			env.must(os.RemoveAll(env.Members[1].DataDir))
			env.hooks.afterStep[report.ActionInspectDataDir] = func() {
				env.must(errors.Join(env.hosts[2].Kill(), os.RemoveAll(env.Members[2].DataDir)))
			}
		}},
	{name: "one restored alone while the others run",
		isFinal: func(r *report.Report) bool { return planOf(r) == nil && r.HasNotice(report.CodeRepairBlocked) },
		setup: func(env *environment) {
			host := env.hosts[0]
			snapshot := env.saveSnapshot(host)
			env.stopAndWrite(host, 0)
			env.restore(host, snapshot, host)
			env.must(host.Start())
		}},
	{name: "members restored from different snapshots", setup: restoreFromDifferentSnapshots,
		isFinal: func(r *report.Report) bool {
			return r.Diagnosis != nil && r.Diagnosis.Cause == report.CauseRestore && planOf(r) == nil
		}},
}

func corruptLastMember(env *environment) { env.corruptValue(env.hosts[len(env.hosts)-1]) }

func damageTwoOfFive(env *environment) {
	env.corruptValue(env.hosts[3])
	env.dropRevisions(env.hosts[4])
}

func corruptLeaderAndStopFollower(env *environment) {
	env.corruptValue(env.hosts[0])
	env.makeLeader(env.hosts[0])
	env.stopAndWrite(env.hosts[1], 200)
}

// raiseCorruptAlarm makes the host's member a divergent leader, and waits until
// its periodic corruption check has raised the alarm.
func raiseCorruptAlarm(env *environment, host *simhost.Host) {
	env.must(host.SetFlags(cluster.CorruptCheckFlag(host.Member.Version, time.Second)))
	env.corruptValue(host)
	env.makeLeader(host)
	harness.Eventually(env.T, "the alarm", func() bool {
		_, err := env.Members[1].Client().Put(env.Context(), "/while", "v")
		return errors.Is(err, rpctypes.ErrCorrupt)
	})
}

// retryAfterIssue18667 has the last member reject a transaction that the others
// apply. The client tries again on the same member, which is the only one to
// apply the second transaction. The revisions are then equal, and the minority
// has the only value that was acknowledged.
func retryAfterIssue18667(env *environment) {
	const rejected, acknowledged = "rejected", "acknowledged"
	host := env.hosts[2]
	if m := host.Member; m.Version < binary.Etcd37 {
		env.must(fault.ReproduceIssue18667(env.Context(), m.Client(), env.fixedKey(0), soleKey, rejected))
		env.must(env.writers.update(env.Context(), m.Client(), soleKey, acknowledged))
	} else {
		// The bug is fixed, so the same state has to be forged.
		env.put(soleKey, rejected)
		env.editDB(host, func(db string) error { return fault.ChangeValue(db, soleKey, acknowledged) })
		env.writers.record(write{key: soleKey, value: acknowledged, memberID: m.ID})
	}

	env.hooks.afterDiagnose = func(_ *operator, r *report.Report) {
		const want = `"` + soleKey + `"`
		if keys := planOf(r).KeysAtRisk; !slices.Contains(keys, want) {
			env.Errorf("the keys at risk are %q, want %q", keys, want)
		}
	}
}

// followLostKeysHint gives the last member a key of its own. The operator runs
// the lost-keys command that diagnose prints, and saves the values.
func followLostKeysHint(env *environment) {
	const value, valuesFile = "only here", "/root/values.jsonl"
	env.editDB(env.hosts[2], func(db string) error { return fault.AddPhantomKey(db, soleKey, value) })

	env.hooks.afterDiagnose = func(op *operator, r *report.Report) {
		out := op.run(op.ctx, op.console, planOf(r).LostKeysCommands[0].Command+" --save-values "+valuesFile).text()
		if !strings.Contains(out, soleKey) || strings.Contains(out, value) || strings.Contains(out, "etcdutl") {
			env.Errorf("lost-keys must name %s, and show neither its value nor a restore command:\n%s", soleKey, out)
		}

		saved, err := os.ReadFile(op.console.Path(valuesFile))
		env.must(err)
		info, err := os.Stat(op.console.Path(valuesFile))
		env.must(err)
		if !strings.Contains(string(saved), base64.StdEncoding.EncodeToString([]byte(value))) || info.Mode() != 0o600 {
			env.Errorf("the file with the values has mode %v and contains %s", info.Mode(), saved)
		}
	}
}

// failToStartKeptMember makes the member that is down fail to start once the
// divergent leader has been stopped. The operator fixes it only if the outage
// is the headline, and the step says where to find the member's log.
func failToStartKeptMember(env *environment) {
	host := env.hosts[1]
	corruptLeaderAndStopFollower(env)
	host.SetBroken(true)

	env.hooks.beforeStep = func(op *operator, plan *report.RepairPlan, text string) {
		if !slices.Contains(op.actions, report.ActionStop) {
			return
		}
		if len(plan.QuorumLossDetails) == 0 || !strings.HasPrefix(text, "OUTAGE") ||
			!strings.Contains(text, "journalctl") {
			env.Errorf("the output must begin with the outage, and name the member's log:\n%s", text)
		}
		host.SetBroken(false)
		env.hooks.beforeStep = nil
	}
}

// restoreFromDifferentSnapshots restores each member from a snapshot of its
// own, with writes between the snapshots.
func restoreFromDifferentSnapshots(env *environment) {
	var snapshots []string
	for _, host := range env.hosts {
		// This exceeds the number of writes that occur before the divergence is
		// diagnosed.
		env.writeConcurrently(20_000)
		snapshots = append(snapshots, env.saveSnapshot(host))
	}
	env.must(env.StopAll())
	for i, host := range env.hosts {
		env.restore(host, snapshots[i], env.hosts...)
	}
	env.must(env.StartAll(env.Context()))
}
