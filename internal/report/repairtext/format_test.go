package repairtext

import (
	"fmt"
	"strings"
	"testing"
	"unicode"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

var testKeys = []string{
	`"/registry/configmaps/prod/limits"`, `"/registry/leases/kube-node-lease/worker-007"`,
	`"/registry/pods/default/web-1"`,
}

func oneOfThree(platform Platform) *testCluster {
	c := newTestCluster(3, platform)
	c.HasKubernetesData = platform != PlatformSystemd
	c.StartCommandsUndoTempConfig = platform == PlatformSystemd
	c.QuorumCaveat = "The raft snapshot counters of the majority reach back to 2026-03-02T00:00:00Z."
	c.diverge(testKeys, memberIDs(1), memberIDs(2, 3))
	return c
}

func oneDivergentOneDown(platform Platform) *testCluster {
	c := newTestCluster(3, platform)
	c.Members[0].IsLeader, c.Members[1].IsLeader = true, false
	c.Members[2].Reachable = false
	c.diverge(testKeys[:1], memberIDs(1), memberIDs(2))
	return c
}

// transcript returns the overview of the first plan, and every step.
func transcript(plans []*report.RepairPlan) string {
	text := "$ parallax diagnose\n" + FormatOverview(plans[0])
	for _, p := range plans {
		text += "\n$ parallax repair next\n" + FormatNextStep(p)
	}
	return text
}

func TestFormat_RepairsMatchGoldenFiles(t *testing.T) {
	leader := newTestCluster(3, PlatformKubeadm)
	leader.CorruptAlarm = true
	leader.diverge(testKeys[:1], memberIDs(2), memberIDs(1, 3))

	twoOfFive := newTestCluster(5, PlatformSystemd)
	twoOfFive.diverge(testKeys[:1], memberIDs(1, 2, 3), memberIDs(4, 5))

	oneOfTwo := newTestCluster(2, PlatformSystemd)
	oneOfTwo.env.CredentialFiles = nil
	oneOfTwo.diverge(testKeys[:1], memberIDs(2), memberIDs(1))

	wiped := newTestCluster(3, PlatformSystemd)
	wiped.Members[0].Reachable = false
	wiped.Rebootstrapped = []repair.Member{wiped.Members[0]}
	wiped.Rebootstrapped[0].ID = 0x8e9e05c52164694d

	clusters := map[string]*testCluster{
		"leader-with-alarm":            leader,
		"two-of-five":                  twoOfFive,
		"one-of-two":                   oneOfTwo,
		"wiped-member":                 wiped,
		"one-divergent-one-down":       oneDivergentOneDown(PlatformKubeadm),
		"one-divergent-one-down-k3s":   oneDivergentOneDown(PlatformK3s),
		"one-divergent-one-down-talos": oneDivergentOneDown(PlatformTalos),
		"one-of-three-systemd":         oneOfThree(PlatformSystemd),
		"one-of-three-kubeadm":         oneOfThree(PlatformKubeadm),
	}
	for platform := range vendors {
		clusters["one-of-three-"+strings.ToLower(string(platform))] = oneOfThree(platform)
	}
	for name, c := range clusters {
		t.Run(name, func(t *testing.T) { checkGolden(t, name, transcript(c.repair(t))) })
	}
}

func TestFormat_OutageIsTheHeadline(t *testing.T) {
	var golden string
	for _, platform := range []Platform{
		PlatformSystemd, PlatformKubeadm, PlatformK3s, PlatformRKE2, PlatformOpenShift, PlatformKOps, PlatformTalos,
	} {
		c := oneOfThree(platform)
		plan, _ := c.plan(t)
		down := []repair.Member{c.Members[0], c.Members[2]}
		for _, failed := range [][]repair.Member{nil, down[1:]} {
			plan.OngoingQuorumLoss = &repair.OngoingQuorumLoss{NumVoters: 3, DownVoters: down, FailedToStart: failed}
			p := Describe(plan, c.ClusterState, c.env)
			headline, _, _ := strings.Cut(FormatNextStep(p), "\n\n")
			golden += fmt.Sprintf("# platform %q, %d failed to start\n%s\n\n", platform, len(failed), headline)
			if !strings.HasPrefix(FormatOverview(p), headline) {
				t.Errorf("platform %q: not every format starts with the outage", platform)
			}
		}
	}
	checkGolden(t, "outage", golden)
}

// The limits have to hold for realistic names and for many long keys, too.
func TestFormat_OneOfThreeFitsOnAScreen(t *testing.T) {
	const (
		maxStepLines = 15
		// These follow a step that Parallax performs: the question, a wait, the
		// result and the continuation.
		numInteractionLines = 4
		// The finding takes up to half of the 45 lines of diagnose.
		maxOverviewLines = 22
	)
	for _, platform := range []Platform{PlatformSystemd, PlatformKubeadm} {
		for _, tt := range []struct{ isLeader, hasAlarm bool }{{false, false}, {true, false}, {true, true}} {
			c, isLeader := oneOfThree(platform), tt.isLeader
			c.CorruptAlarm = tt.hasAlarm
			for i := range c.Members {
				c.Members[i].Name = fmt.Sprint("control-plane-", i+1)
			}
			c.Members[0].IsLeader, c.Members[1].IsLeader = isLeader, !isLeader
			c.Divergences = nil
			for i := range 1000 {
				c.diverge([]string{fmt.Sprint("pods default/", strings.Repeat("x", 80), i)},
					memberIDs(1), memberIDs(2, 3))
			}
			c.printsStepsTwice = true
			plans := c.repair(t)
			if text := FormatOverview(plans[0]); strings.Count(text, "\n") > maxOverviewLines {
				t.Errorf("the overview has more than %d lines:\n%s", maxOverviewLines, text)
			}
			for _, p := range plans {
				limit := maxStepLines
				if p.NextStep.PerformedByParallax {
					limit -= numInteractionLines
				}
				if text := FormatNextStep(p); strings.Count(text, "\n") > limit {
					t.Errorf("the step has more than %d lines:\n%s", limit, text)
				}
			}
		}
	}
}

// A script reads the commands from JSON, and a person copies them from the text.
func TestFormatStep_ShowsEveryCommandOnOneLine(t *testing.T) {
	for _, c := range []*testCluster{oneOfThree(PlatformKubeadm), oneDivergentOneDown(PlatformKubeadm)} {
		for _, p := range c.repair(t) {
			step, text := p.NextStep, FormatNextStep(p)
			if step.PerformedByParallax {
				continue
			}
			commands := []string{step.Command, step.LostKeysCommand, step.FollowUpCommand}
			for _, choice := range step.CommandsByOutcome {
				commands = append(commands, choice.Command)
			}
			for _, later := range p.LaterSteps {
				commands = append(commands, later.Command)
			}
			for _, command := range commands {
				if !strings.Contains(text, command+"\n") {
					t.Errorf("%q is missing from:\n%s", command, text)
				}
			}
		}
	}
}

// Names, peer URLs and keys come from etcd. None of them may add a line or a
// control character to the output, or become part of a command.
func TestFormat_EscapesTextFromEtcd(t *testing.T) {
	const hostile = "\x1b[2J\u202e\nINJECTED\n{log}$(reboot)"
	for _, platform := range []Platform{PlatformKubeadm, PlatformK3s, PlatformTalos} {
		c := oneDivergentOneDown(platform)
		c.Divergences[0].Subject = hostile
		for i := range c.Members {
			c.Members[i].Name += hostile
			c.Members[i].PeerURL = fmt.Sprintf("http://host%d\u009b\u202e", i)
		}
		for _, p := range c.repair(t) {
			for line := range strings.SplitSeq(FormatOverview(p)+FormatNextStep(p), "\n") {
				line = strings.TrimSpace(line)
				isCommand := strings.HasPrefix(line, "parallax ")
				if strings.HasPrefix(line, "INJECTED") || isCommand && strings.Contains(line, "$(") ||
					strings.ContainsFunc(line, func(r rune) bool { return !unicode.IsPrint(r) }) {
					t.Errorf("platform %q: unescaped text in line %q", platform, line)
				}
			}
		}
	}
}
