package operator

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

var layouts = map[string]layout{
	"plain":         {},
	"auth":          {hasAuth: true},
	"grown":         {isGrown: true},
	"variables":     {usesVariables: true},
	"k3s":           {isK3s: true},
	"hostile names": {hasHostileNames: true},
	"etcd 3.5":      {Options: cluster.Options{Version: binary.Etcd35}},
}

// entryPoints lists the subcommands with which an operator begins.
var entryPoints = []string{"check", "status"}

func (s *site) firstCommand(entryPoint string) string {
	if entryPoint == "status" {
		return s.serve()
	}
	return s.command(entryPoint)
}

// runCase runs a subtest that breaks a cluster, and must leave it healthy again.
func runCase(t *testing.T, name string, l layout, runsByDefault bool, test func(*operator)) {
	t.Run(name, func(t *testing.T) {
		if !runsByDefault {
			harness.SkipUnlessFull(t)
		}
		t.Parallel()
		o := newOperator(newSite(t, l))
		test(o)
		o.assertHealthy()
	})
}

// followDivergence starts at the first report about a divergent cluster.
func (o *operator) followDivergence(h *host, entryPoint string) {
	if command := o.firstCommand(entryPoint); entryPoint == "status" {
		o.follow(o.await(h, command, "DIVERGENT"))
	} else {
		o.follow(o.run(h, command))
	}
}

func TestOperator_RepairsDivergentMember(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		layout, member string
		byDefault      string
		wantChoice     bool
	}{
		{"plain", "m2", "follower,check", false},
		{"auth", "m2", "leader,status", false},
		{"grown", "m3", "leader,check", true},
		{"variables", "m1", "follower,status", false},
		{"k3s", "m1", "follower,check", true}, // the first server
		{"k3s", "m2", "", true},
	} {
		for i, role := range []string{"follower", "leader"} {
			for j, entryPoint := range entryPoints {
				variant := role + "," + entryPoint
				name := tc.layout + "," + tc.member + "," + variant
				runCase(t, name, layouts[tc.layout], variant == tc.byDefault, func(o *operator) {
					target := o.hostOf(tc.member)
					// Each role and each entry point meets both kinds of damage.
					if i == j {
						o.damage(target, changeValue)
					} else {
						o.damage(target, fault.DropLatestRevision)
					}
					if role == "leader" {
						o.makeLeader(target)
					} else {
						o.makeLeader(target.others()[0])
					}

					o.followDivergence(target.others()[1], entryPoint)
					if hadChoice := len(o.isRight) > 0; hadChoice != tc.wantChoice {
						o.Errorf("the operator had to choose a side: %t, want %t", hadChoice, tc.wantChoice)
					}
				})
			}
		}
	}
}

// The file from which Parallax detects the certificates of k3s is in the data directory.
func TestOperator_RejoinsK3sWithoutItsConfiguration(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	o := newOperator(newSite(t, layouts["k3s"]))
	h := o.hosts[0]
	o.damage(h, changeValue)
	remove := o.find(o.await(h, o.command("check"), "repair remove"), `parallax repair remove .*`)
	rejoin := o.find(o.runRepair(h, remove), `parallax repair rejoin .*`)
	o.must(os.Remove(filepath.Join(h.DataDir, "config")))
	o.find(o.runRepair(h, rejoin), `Repair complete`)
	o.assertHealthy()
}

func TestOperator_KeepsCorrectMinority(t *testing.T) {
	t.Parallel()
	for _, layoutName := range []string{"plain", "auth", "k3s"} {
		for _, entryPoint := range entryPoints {
			name := layoutName + "," + entryPoint
			l := layouts[layoutName]
			l.ExtraFlags = shortLogFlags
			runCase(t, name, l, name == "plain,check", func(o *operator) {
				o.damage(o.hosts[0], changeValue)
				o.makeLeader(o.hosts[0])
				lagging := o.hosts[2]
				o.must(lagging.Stop())
				o.truncateLog()
				o.makeLeader(o.hosts[0])
				o.must(lagging.Start(o.Context()), o.WaitApplied(o.Context()))
				copied, err := lagging.Get(o.Context(), damagedKey, 0)
				o.must(err)
				if string(copied.Kvs[0].Value) == o.written[damagedKey] {
					o.Fatal("the leader has not copied its damage")
				}

				o.followDivergence(lagging, entryPoint)
			})
		}
	}
}

func TestOperator_RecoversLostQuorum(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		layout string
		size   int
	}{{"plain", 3}, {"plain", 1}, {"etcd 3.5", 3}, {"etcd 3.5", 1}, {"auth", 3}, {"k3s", 3}} {
		for _, entryPoint := range entryPoints {
			cause := "two members are gone"
			if tc.size == 1 {
				cause = "second voter never starts"
			}
			l := layouts[tc.layout]
			l.Size = tc.size
			runsByDefault := tc.layout == "plain" && (tc.size == 1) == (entryPoint == "check")
			runCase(t, cause+","+tc.layout+","+entryPoint, l, runsByDefault, func(o *operator) {
				command := o.firstCommand(entryPoint)
				survivor := o.hosts[tc.size-1]
				for _, h := range survivor.others() {
					h.wipe()
				}
				if tc.size == 1 {
					_, err := o.Client().MemberAdd(o.Context(), o.FutureEndpoints(1))
					o.must(err)
				}
				o.restartWithoutQuorum(survivor)

				if entryPoint == "status" {
					o.follow(o.await(survivor, command, "quorum-lost"))
				} else {
					o.follow(o.run(survivor, command))
				}
			})
		}
	}
}

// restartWithoutQuorum returns when the member has begun an election that it cannot win.
func (s *site) restartWithoutQuorum(h *host) {
	s.must(h.Stop(), os.Truncate(h.LogPath, 0))
	h.launch()
	h.awaitLog("is starting a new election")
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
	} {
		runCase(t, tc.name, layouts[tc.layout], i == 0, func(o *operator) {
			here := o.hosts[1]
			oldRevision := o.write(damagedKey, "right")
			o.must(o.WaitApplied(o.Context()), here.SaveSnapshot(o.Context(), here.path(backupFile)))
			for _, h := range o.hosts {
				h.wipe()
			}
			if !tc.isDown {
				o.must(o.StartAll(o.Context()))
			}
			for n := range tc.numWrites {
				revision, err := o.Put(o.Context(), fmt.Sprint("/after-wipe/", n), "unwanted")
				o.must(err)
				oldRevision = max(oldRevision, revision)
			}
			o.assertDamagedCopyIsNotRestored(here)

			report := o.run(here, o.command(tc.subcommand))
			if strings.Contains(tc.subcommand, "--restore-commands") {
				o.find(report, `The cluster does not confirm`)
				if report.exitCode == 0 {
					o.Error("the backup has passed, although the cluster does not confirm it")
				}
			}
			o.follow(report)

			saved, err := filepath.Glob(here.path("*/*.db"))
			if !tc.isDown && len(saved) != len(o.hosts) {
				o.Errorf("the steps have saved %q (%v), want a snapshot of each member", saved, err)
			}
			if _, err := here.Get(o.Context(), damagedKey, oldRevision); !errors.Is(err, rpctypes.ErrCompacted) {
				o.Errorf("a read at the highest old revision returned %v, want %v", err, rpctypes.ErrCompacted)
			}
		})
	}
}

func (o *operator) assertDamagedCopyIsNotRestored(h *host) {
	content, err := os.ReadFile(h.path(backupFile))
	o.must(err)
	content[len(content)/2] ^= 1
	o.must(os.WriteFile(h.path("damaged.db"), content, 0o600))
	r := o.run(h, o.command("check-snapshot damaged.db --restore-commands"))
	o.find(r, `Do not restore the damaged file`)
	if r.exitCode != 1 || strings.Contains(r.output, "snapshot restore") {
		o.Errorf("a damaged file has exit code %d, want 1 and no restore command", r.exitCode)
	}
}

func TestOperator_IsRefusedAsReadOnlyUserBeforeConfirming(t *testing.T) {
	t.Parallel()
	for _, subcommand := range []string{"repair remove", "repair remove --read-keys"} {
		runCase(t, subcommand, layouts["auth"], subcommand == "repair remove", func(o *operator) {
			target := o.hosts[1]
			o.damage(target, changeValue)
			refusal := o.run(target, o.command(subcommand+" --manual --member="+target.Name))
			if refusal.exitCode == 0 || o.numConfirmations > 0 || !target.Running() {
				o.Fatalf("exit code %d after %d confirmations, want a refusal before any",
					refusal.exitCode, o.numConfirmations)
			}
			o.replace(target, o.find(refusal, `Run: (.*)`))
		})
	}
}

func TestOperator_FreesSpaceBeforeAlarm(t *testing.T) {
	t.Parallel()
	const quota = 16 << 20
	var l layout
	// Without batches, the reported size includes every write.
	l.ExtraFlags = []string{fmt.Sprint("--quota-backend-bytes=", quota), "--backend-batch-limit=1"}
	o := newOperator(newSite(t, l))
	here := o.hosts[0]
	fillTo := func(percent int64) {
		harness.Eventually(t, "the database to grow", func() bool {
			o.write("/large", strings.Repeat("v", 64<<10))
			o.must(o.WaitApplied(t.Context()))
			status, err := here.Status(t.Context())
			return err == nil && status.DbSize > quota*percent/100
		})
	}

	fillTo(80)
	status := o.serve()
	o.await(here, status, "No action is needed")
	fillTo(91)
	o.follow(o.await(here, status, "etcd rejects writes when it reaches"))
	o.await(here, status, "No action is needed")
	o.assertHealthy()
}
