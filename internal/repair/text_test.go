package repair

import (
	"strconv"
	"strings"
	"testing"
	"unicode"
)

// Names, peer URLs and keys come from etcd. None of them may add a line to a
// plan or to one of its scripts, on any platform.
func TestPlanText_EscapesTextFromEtcd(t *testing.T) {
	const hostile = "\x1b[2J\u202e\nEND\nINJECTED\n"
	actions := []Action{
		ActionFullScan, ActionInspectDataDir, ActionChooseSurvivors, ActionSaveSnapshot, ActionBackUpDataDir,
		ActionMoveLeader, ActionStop, ActionStart, ActionDisarmAlarm, ActionRemove, ActionAddLearner,
		ActionStartLearner, ActionPromoteLearner, ActionDone,
	}
	command := func(_ []string, rest string) string { return "command " + rest }
	for _, peerURL := range []string{"http://host:2380/" + hostile, "http://host\u009b\u202e:2380"} {
		for _, distribution := range []string{"", "k3s", Talos} {
			for _, action := range actions {
				step := Step{
					Action: action, Member: 1, Name: hostile, PeerURL: peerURL, SkipCorruptCheck: true,
					Reason: hostile, Note: hostile, Warning: hostile, Choices: []Choice{{Condition: hostile}},
				}
				state := ClusterState{
					Members:  []Member{{ID: 1, Name: hostile, PeerURL: peerURL}},
					Progress: Progress{CompletedSteps: []Step{step}},
				}
				plan := Plan{
					CompletedSteps: []Step{step}, NextStep: step, LaterSteps: []Step{step},
					LostKeys: []string{hostile},
				}
				state.RenderCommands(&plan, Environment{
					EtcdctlCommand: command, Quote: strconv.Quote,
					CheckCommand: func(_ string, urls []string, args string) string { return command(urls, args) },
					ManagedBy:    distribution, StaticPod: true,
				})
				for line := range strings.SplitSeq(plan.Text("again"), "\n") {
					if strings.HasPrefix(line, "INJECTED") ||
						strings.ContainsFunc(line, func(r rune) bool { return !unicode.IsPrint(r) }) {
						t.Errorf("step %s, distribution %q: unescaped text in line %q", action, distribution, line)
					}
				}
			}
		}
	}
}
