package operator

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// The tests in this file vary what the model lacks: the installation, the user and the backup.

var layouts = map[string]Layout{
	"plain":         {},
	"auth":          {HasAuth: true},
	"variables":     {usesVariables: true},
	"k3s":           {isK3s: true},
	"hostile names": {hasHostileNames: true},
	"one member":    {Options: cluster.Options{Size: 1}},
	"etcd 3.5":      {Options: cluster.Options{Version: binary.Etcd35}},
}

// entryPoints lists the subcommands with which an operator begins.
var entryPoints = []string{"check", "status"}

func (o *Operator) firstCommand(entryPoint string) string {
	if entryPoint == "status" {
		return o.serve()
	}
	return o.typed(entryPoint)
}

// await repeats a command until it prints text, as a status does after some time.
func (o *Operator) await(h *host, line, text string) {
	harness.Eventually(o.T, line+" to print "+text, func() bool {
		return strings.Contains(o.Command(h.Member, line).Run().Output, text)
	})
}

// followOnceShown starts the clients, and follows a check at once, or a status once it has text.
func (o *Operator) followOnceShown(h *host, line, text string) {
	if strings.HasPrefix(line, "parallax status") {
		o.await(h, line, text)
	}
	o.StartClients(busy)
	o.Follow(h.Member, line)
}

// runCase runs a subtest that breaks a cluster, and must leave it healthy again.
func runCase(t *testing.T, name string, l Layout, runsByDefault bool, test func(*Operator)) {
	t.Run(name, func(t *testing.T) {
		if !runsByDefault {
			harness.SkipUnlessFull(t)
		}
		t.Parallel()
		o := Start(t, l)
		test(o)
		o.AssertHealthy()
	})
}

func TestOperator_RepairsDivergentMember(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		layout    string
		member    int
		byDefault string
	}{
		{"plain", 1, ""},
		{"auth", 1, "leader,status"},
		{"variables", 0, "follower,status"},
		{"k3s", 0, "follower,check"}, // the first server
		{"k3s", 1, ""},
	} {
		for i, role := range []string{"follower", "leader"} {
			for j, entryPoint := range entryPoints {
				variant := role + "," + entryPoint
				name := fmt.Sprintf("%s,m%d,%s", tc.layout, tc.member+1, variant)
				runCase(t, name, layouts[tc.layout], variant == tc.byDefault, func(o *Operator) {
					target := o.hosts()[tc.member]
					// Each role and each entry point meets both kinds of damage.
					if i == j {
						o.damage(target, changeValue)
					} else {
						o.damage(target, fault.DropLatestRevision)
					}
					if role == "leader" {
						o.MakeLeader(target.Member)
					} else {
						o.MakeLeader(target.others()[0].Member)
					}
					o.followOnceShown(target.others()[1], o.firstCommand(entryPoint), "DIVERGENT")
				})
			}
		}
	}
}

// The file from which Parallax detects the certificates of k3s is in the data directory.
func TestOperator_RejoinsK3sWithoutItsConfiguration(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	o := Start(t, layouts["k3s"])
	h := o.hosts()[0]
	o.damage(h, changeValue)
	r, _ := o.Report(h.Member, o.typed("check"))
	o.remove(h, o.StepWith(r, report.ActionRepair).Command)
	require.NoError(o.T, os.Remove(filepath.Join(h.DataDir, "config")))
	o.rejoinAll()
	o.AssertHealthy()
}

func TestOperator_KeepsCorrectMinority(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	for _, layoutName := range []string{"plain", "auth", "k3s"} {
		for _, entryPoint := range entryPoints {
			l := layouts[layoutName]
			l.ExtraFlags = []string{frequentSnapshots}
			runCase(t, layoutName+","+entryPoint, l, false, func(o *Operator) {
				from, to := o.hosts()[0], o.hosts()[2]
				o.damage(from, changeValue)
				o.copyData(from, to)
				o.followOnceShown(to, o.firstCommand(entryPoint), "DIVERGENT")
			})
		}
	}
}

func TestOperator_RecoversLostQuorum(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		layout string
		size   int
	}{{"plain", 3}, {"plain", 2}, {"etcd 3.5", 3}, {"etcd 3.5", 2}, {"auth", 3}, {"k3s", 3}} {
		for _, entryPoint := range entryPoints {
			cause := "two members are gone"
			if tc.size == 2 {
				cause = "second voter never starts"
			}
			l := layouts[tc.layout]
			l.Size = tc.size
			runsByDefault := tc.layout == "plain" && (tc.size == 2) == (entryPoint == "check")
			runCase(t, cause+","+tc.layout+","+entryPoint, l, runsByDefault, func(o *Operator) {
				line := o.firstCommand(entryPoint)
				survivor := o.hosts()[0]
				if tc.size == 2 {
					o.addWithoutStart(o.hosts()[1], false)
				}
				for _, h := range survivor.others() {
					h.wipe()
				}
				// A member that starts without a quorum does not respond.
				require.NoError(o.T, survivor.Stop())
				require.NoError(o.T, os.Truncate(survivor.LogPath, 0))
				survivor.launch()
				survivor.awaitLog("is starting a new election")
				o.followOnceShown(survivor, line, "quorum-lost")
			})
		}
	}
}

func TestOperator_RestoresWipedCluster(t *testing.T) {
	t.Parallel()
	checkBackup := "check-snapshot " + strconv.Quote(backupFile)
	for i, tc := range []struct {
		name, layout, subcommand string
		numWrites                int
		isDown                   bool
	}{
		{"below the backup's revision", "hostile names", checkBackup + " --restore-commands", 5, false},
		{"past the backup's revision", "plain", checkBackup + " --restore-commands", 50, false},
		{"down", "plain", checkBackup + " --restore-commands", 0, true},
		{"without its users", "auth", checkBackup + " --restore-commands", 5, false},
		{"from a comparison", "variables", checkBackup, 5, false},
		{"from a check", "plain", "check", 0, false},
		{"one member, from a check", "one member", "check", 0, false},
	} {
		runCase(t, tc.name, layouts[tc.layout], i == 0, func(o *Operator) {
			here := o.hosts()[len(o.Members)/2]
			oldRevision := o.Write(damagedKey, CorrectValue)
			here.receive(o.Snapshot(here.Member), backupFile)
			for _, h := range o.hosts() {
				h.wipe()
			}
			if !tc.isDown {
				require.NoError(o.T, o.StartAll(o.Context()))
			}
			for n := range tc.numWrites {
				revision, err := o.Put(o.Context(), fmt.Sprint("/after-wipe/", n), "unwanted")
				require.NoError(o.T, err)
				oldRevision = max(oldRevision, revision)
			}
			o.assertDamagedCopyIsNotRestored(here)

			if strings.Contains(tc.subcommand, "--restore-commands") {
				c := o.Command(here.Member, o.typed(tc.subcommand)).Run()
				if c.ExitCode == 0 || !strings.Contains(c.Output, "The cluster does not confirm") {
					o.Error("the backup has passed, although the cluster does not confirm it")
				}
			}
			o.Follow(here.Member, o.typed(tc.subcommand))

			if saved := o.glob(here.path("*/*.db")); !tc.isDown && len(saved) != len(o.Members) {
				o.Errorf("the steps have saved %q, want a snapshot of each member", saved)
			}
			// The read-only user cannot list them, once the restore has enabled authentication.
			if tc.numWrites > 0 && !o.layout.HasAuth && o.LostWrites()["/after-wipe/0"] == "" {
				o.Error("the discarded writes were not listed")
			}
			if _, err := here.Get(o.Context(), damagedKey, oldRevision); !errors.Is(err, rpctypes.ErrCompacted) {
				o.Errorf("a read at the highest old revision returned %v, want %v", err, rpctypes.ErrCompacted)
			}
		})
	}
}

func (o *Operator) assertDamagedCopyIsNotRestored(h *host) {
	content, err := os.ReadFile(h.path(backupFile))
	require.NoError(o.T, err)
	content[len(content)/2] ^= 1
	require.NoError(o.T, os.WriteFile(h.path("damaged.db"), content, 0o600))
	c := o.Command(h.Member, o.typed("check-snapshot damaged.db --restore-commands"))
	if strings.Contains(c.Expect(1, "Do not restore that file").Output, "snapshot restore") {
		o.Error("a damaged file has a restore command")
	}
}

// The members agree with each other in any case, so only their revision can show the mistake.
func TestOperator_NoticesRestoreToWrongDirectory(t *testing.T) {
	t.Parallel()
	o := Start(t, Layout{})
	here := o.hosts()[0]
	here.receive(o.Snapshot(here.Member), backupFile)
	r, _ := o.Report(here.Member, o.typed("check-snapshot --restore-commands "+strconv.Quote(backupFile)))
	v := &visit{Operator: o, here: here, report: r}
	v.copySnapshot()
	require.NoError(o.T, o.StopAll())
	for _, step := range r.NextSteps {
		if h := v.target(step); step.Action == report.ActionRestore {
			h.shellVariables = []string{"DATA_DIR=/var/lib/unused"}
			h.mustRun(step.Command)
			h.mustRun(o.StepWith(r, report.ActionReplaceData).Command)
		}
	}
	require.NoError(o.T, o.StartAll(t.Context()))

	after, exitCode := o.Report(here.Member, o.StepWith(r, report.ActionVerify).Command)
	if exitCode == 0 || !after.HasNotice(report.CodeRevisionTooLow) {
		t.Errorf("the last step has exit code %d, want a failure with %s", exitCode, report.CodeRevisionTooLow)
	}
}

func TestOperator_IsRefusedAsReadOnlyUserBeforeConfirming(t *testing.T) {
	t.Parallel()
	for _, subcommand := range []string{"repair remove", "repair remove --read-keys"} {
		runCase(t, subcommand, layouts["auth"], subcommand == "repair remove", func(o *Operator) {
			target := o.hosts()[1]
			o.damage(target, changeValue)
			o.Command(target.Member, o.typed(subcommand+" --manual --member="+target.Name)).
				Before(AskStop, func() { o.Fatal("the repair asks for a confirmation") }).
				ExpectNoChange(ExitRefused).Next().Complete()
		})
	}
}

func TestOperator_FreesSpaceBeforeAlarm(t *testing.T) {
	t.Parallel()
	const quota = 16 << 20
	var l Layout
	// Without batches, the reported size includes every write.
	l.ExtraFlags = []string{fmt.Sprint("--quota-backend-bytes=", quota), "--backend-batch-limit=1"}
	o := Start(t, l)
	here := o.hosts()[0]
	fillTo := func(percent int64) {
		harness.Eventually(t, "the database to grow", func() bool {
			o.Write("/large", strings.Repeat("v", 64<<10))
			require.NoError(o.T, o.WaitApplied(t.Context()))
			status, err := here.Status(t.Context())
			return err == nil && status.DbSize > quota*percent/100
		})
	}

	fillTo(80)
	status := o.serve()
	o.await(here, status, "No action is needed")
	fillTo(91)
	o.await(here, status, "etcd rejects writes when it reaches")
	o.Follow(here.Member, status)
	o.await(here, status, "No action is needed")
	o.AssertHealthy()
}
