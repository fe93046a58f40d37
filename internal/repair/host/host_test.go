package host

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// A command is a step with its arguments.
type command func(context.Context, *Host) error

func stopOld(ctx context.Context, h *Host) error    { return h.StopMember(ctx, oldID, false) }
func backUpOld(ctx context.Context, h *Host) error  { return h.BackUpMember(ctx, oldID) }
func startOld(ctx context.Context, h *Host) error   { return h.StartMember(ctx, oldID, StartOptions{}) }
func rejoin(ctx context.Context, h *Host) error     { return h.RejoinMember(ctx, learnerID, false) }
func restore(ctx context.Context, h *Host) error    { return h.RestoreOriginalConfig(ctx, false) }
func stopCtrls(ctx context.Context, h *Host) error  { return h.StopSchedulerAndControllerManager(ctx) }
func startCtrls(ctx context.Context, h *Host) error { return h.StartSchedulerAndControllerManager(ctx) }

func rollBack(ctx context.Context, h *Host) error {
	return h.StartMember(ctx, oldID, StartOptions{SkipCorruptCheck: true})
}

func inspectOld(ctx context.Context, h *Host) error {
	_, err := h.HoldForInspection(ctx, oldID)
	return err
}

// run runs commands that must succeed.
func (m *machine) run(commands ...command) {
	m.t.Helper()
	for _, c := range commands {
		m.must(c(m.t.Context(), &m.host))
	}
}

// fails runs a command that must fail with the given error, or with any error
// if want is nil. It appends the message to the output.
func (m *machine) fails(c command, want error) {
	m.t.Helper()
	err := c(m.t.Context(), &m.host)
	if _, hasExitCode := errors.AsType[cli.ExitError](err); !hasExitCode || want != nil && !errors.Is(err, want) {
		m.t.Fatalf("got error %v, want %v", err, want)
	}
	fmt.Fprintf(&m.out, "parallax: %v\n", err)
}

// refuses is like fails, and also checks that nothing was changed.
func (m *machine) refuses(c command, want error) {
	m.t.Helper()
	m.changesNothing(func() { m.fails(c, want) })
}

func (m *machine) changesNothing(f func()) {
	m.t.Helper()
	before, runningAs, numStarts := m.tree("/"), m.runningAs, m.numStarts
	f()
	m.hasTree("/", before)
	if m.runningAs != runningAs || m.numStarts != numStarts {
		m.t.Error("etcd was stopped or started")
	}
}

func (m *machine) hasTree(dir string, want map[string]string) {
	m.t.Helper()
	if diff := cmp.Diff(want, m.tree(dir)); diff != "" {
		m.t.Fatalf("unexpected files (-want +got):\n%s\noutput:\n%s", diff, &m.out)
	}
}

// hasOldData checks that the complete data of oldID is at the given paths.
func (m *machine) hasOldData(p dataPaths) {
	m.t.Helper()
	if m.read(p.databasePath()) != `"peerURLs" of `+oldID.String() ||
		m.read(p.walDir()+"/0-0.wal") != walSegment(walIdentity{oldID, clusterID}) {
		m.t.Errorf("the member's data is not in %v", p)
	}
}

func (m *machine) movedPaths(suffix string) dataPaths {
	p := dataPaths{memberDir: m.dataDir + "/member" + suffix}
	if m.walDir != "" {
		p.separateWALDir = m.walDir + suffix
	}
	return p
}

// matchesGolden compares the output with the golden file of the test.
func (m *machine) matchesGolden() {
	m.t.Helper()
	path := "testdata/" + strings.ReplaceAll(strings.TrimPrefix(m.t.Name(), "Test"), "/", "_") + ".golden"
	got := strings.ReplaceAll(m.out.String(), m.local.RootDir, "")
	if *update {
		m.must(os.WriteFile(path, []byte(got), 0o600))
	}
	want, err := os.ReadFile(path)
	m.must(err)
	if diff := cmp.Diff(string(want), got); diff != "" {
		m.t.Errorf("output differs; run with -update to accept it (-want +got):\n%s", diff)
	}
}

// runEveryCommand takes the machine through a repair that uses every command,
// and checks the result. It calls run to perform each of them.
func runEveryCommand(m *machine, run func(command)) {
	m.t.Helper()
	config := m.tree("/etc")

	m.crash()
	run(backUpOld)
	run(inspectOld)
	m.isBroken = false
	run(startOld)
	m.hasTree("/etc", config)

	run(stopOld)
	m.isDivergent = true
	run(rollBack)
	m.isDivergent = false
	run(restore)
	m.hasTree("/etc", config)
	m.hasOldData(m.paths())

	m.run(stopOld)
	if m.isKubeadm {
		run(stopCtrls)
	}
	m.replaceMember()
	run(rejoin)
	m.members[0].IsLearner = false
	m.run(restore)
	if m.isKubeadm {
		run(startCtrls)
	}

	m.hasTree("/etc", config)
	m.hasOldData(m.movedPaths("." + oldID.String()))
	m.hasOldData(dataPaths{memberDir: m.dataDir + "/copy." + oldID.String()})
	if m.runningAs != learnerID || m.dropIn != "" {
		m.t.Errorf("etcd runs as %s with the drop-in %q", m.runningAs, m.dropIn)
	}
}

func TestHost_DescribesEachStepBriefly(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		runEveryCommand(m, func(c command) {
			start := m.out.Len()
			m.run(c)
			// One more line is the question.
			if text := m.out.String()[start:]; strings.Count(text, "\n")+1 > 15 && m.walDir == "" {
				t.Errorf("the step has more than 15 lines:\n%s", text)
			}
			m.out.WriteString("\n")
		})
		m.matchesGolden()
	})
}

func TestHost_RepeatedStepChangesNothing(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		runEveryCommand(m, func(c command) {
			m.run(c)
			m.host.ConfirmOptions = confirm.Options{Input: strings.NewReader("no\n")}
			m.changesNothing(func() { m.run(c) })
			m.host.ConfirmOptions = confirm.Options{AssumeYes: true}
		})
	})
}

func TestHost_ChangesNothingWithoutConfirmation(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		runEveryCommand(m, func(c command) {
			m.changesNothing(func() {
				m.host.ConfirmOptions = confirm.Options{AssumeYes: true, DryRun: true}
				m.run(c)
				m.host.ConfirmOptions = confirm.Options{Input: strings.NewReader("no\n")}
				if err := c(t.Context(), &m.host); err != nil && !errors.Is(err, confirm.ErrDeclined) {
					t.Error(err)
				}
			})
			m.host.ConfirmOptions = confirm.Options{AssumeYes: true}
			m.run(c)
		})
	})
}

// A fault is injected before one operation of each command, and the command is
// then run again. This is repeated for every operation.
func TestHost_ContinuesAfterFaultAtAnyOperation(t *testing.T) {
	testkit.SkipIfShort(t)
	for _, fault := range []string{"full disk", "interrupt", "power loss"} {
		for _, l := range []layout{kubeadm(), configFile()} {
			t.Run(fault, func(t *testing.T) {
				t.Parallel()
				for n, wasInjected := 1, true; wasInjected && !t.Failed(); n++ {
					wasInjected = false
					forEach(t, func(_ *testing.T, m *machine) {
						runEveryCommand(m, func(c command) { wasInjected = m.runWithFault(c, fault, n) || wasInjected })
					}, l)
				}
			})
		}
	}
}

// runWithFault runs c with a fault before its nth operation, and again if it
// failed. It reports whether c has that many operations.
func (m *machine) runWithFault(c command, fault string, n int) (wasInjected bool) {
	ctx, cancel := context.WithCancel(m.t.Context())
	defer cancel()
	numOperations := 0
	m.before = func(operation string) error {
		// Being interrupted before a read is like being interrupted after it.
		name, _, _ := strings.Cut(operation, " ")
		if fault != "full disk" && slices.Contains([]string{"stat", "open", "readdir"}, name) {
			return nil
		}
		if numOperations++; numOperations == n {
			m.t.Logf("%s before %s", fault, operation)
		}
		switch {
		case numOperations == n && fault == "interrupt":
			cancel()
		case numOperations == n && fault == "full disk":
			return syscall.ENOSPC
		case numOperations >= n && fault == "power loss":
			cancel() // ends the loops that tolerate errors
			return syscall.EIO
		}
		return nil
	}
	err := c(ctx, &m.host)
	m.before = nil
	if err != nil {
		m.tick()
		time.Sleep(time.Minute) // on the fake clock
		m.tick()
		if fault == "power loss" {
			m.reboot()
		}
		m.run(c)
	}
	return numOperations >= n
}

// answerAfter is a terminal at which the operator answers after f has happened.
type answerAfter struct {
	f func()
	io.Reader
}

func (a answerAfter) Read(p []byte) (int, error) {
	a.f()
	return a.Reader.Read(p)
}

func TestHost_ChecksAgainAfterConfirmation(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.host.ConfirmOptions = confirm.Options{
			Input: answerAfter{func() { m.members[1].InSync = false }, strings.NewReader("cp1\n")},
		}
		m.refuses(stopOld, errQuorumAtRisk)

		// The step would now use another directory than the one that was shown.
		m.members[1].InSync = true
		m.host.ConfirmOptions.Input = answerAfter{
			func() { m.write(m.movedPaths("."+oldID.String()).databasePath(), "") }, strings.NewReader("cp1\n"),
		}
		m.fails(stopOld, nil)
		m.hasOldData(m.paths())
	}, debian())
}

func TestHost_RefusesOnWrongHost(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.writeData(walIdentity{2, clusterID})
		for _, c := range []command{stopOld, startOld, rollBack, backUpOld, inspectOld} {
			m.refuses(c, nil)
		}
		m.replaceMember()
		m.refuses(rejoin, errHostOccupied)
		if m.isKubeadm {
			m.matchesGolden()
		}
	})
}

func TestHost_RefusesWithoutEtcd(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.loadState = "not-found"
		m.refuses(stopOld, errNoEtcd)
		m.refuses(stopCtrls, errNoManifest)
	}, debian())
}

func TestHost_RunsOneCommandAtATime(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		unlock, err := m.host.lock()
		m.must(err)
		defer unlock()
		m.refuses(stopOld, nil)
	}, debian())
}

func TestHost_ExplainsMissingPrerequisites(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		for _, failure := range []struct {
			prefix string
			err    error
		}{{"stat /var/lib/etcd", fs.ErrPermission}, {"crictl", errors.New("not found")}} {
			m.before = func(operation string) error {
				if strings.HasPrefix(operation, failure.prefix) {
					return failure.err
				}
				return nil
			}
			m.refuses(stopOld, failure.err)
		}
		m.before = nil

		m.write(manifestPath+".bak", m.read(manifestPath))
		m.refuses(stopOld, errConflictingManifest)
		m.matchesGolden()
	}, kubeadm())
}
