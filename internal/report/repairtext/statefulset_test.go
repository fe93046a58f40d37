package repairtext

import (
	"fmt"
	"strings"
	"testing"
)

const apisixDomain = "etcd-headless.apisix.svc.cluster.local"

// inStatefulSet turns the members of c into Pods in the given domain.
func inStatefulSet(c *testCluster, domain string) *testCluster {
	c.env.Platform = PlatformStatefulSet
	c.InStatefulSet = true
	for i := range c.Members {
		m := &c.Members[i]
		m.Name = fmt.Sprint("etcd-", i)
		m.PeerURL = fmt.Sprintf("http://%s.%s:2380", m.Name, domain)
		m.ClientURL = fmt.Sprintf("http://%s.%s:2379", m.Name, domain)
	}
	return c
}

func TestStatefulSet_RepairsMatchGoldenFiles(t *testing.T) {
	// The member list is not in the order of the ordinals.
	twoOfFive := inStatefulSet(newTestCluster(5, PlatformStatefulSet), "etcd")
	twoOfFive.Members[3], twoOfFive.Members[4] = twoOfFive.Members[4], twoOfFive.Members[3]
	twoOfFive.diverge(testKeys[:1], memberIDs(1, 2, 3), memberIDs(4, 5))

	for name, c := range map[string]*testCluster{
		"one-of-three":           inStatefulSet(oneOfThree(PlatformStatefulSet), apisixDomain),
		"one-divergent-one-down": inStatefulSet(oneDivergentOneDown(PlatformStatefulSet), apisixDomain),
		"two-of-five":            twoOfFive,
	} {
		checkGolden(t, name+"-statefulset", transcript(c.repair(t)))
	}
}

func TestStatefulSet_StepsFitOnScreen(t *testing.T) {
	const maxLines = 15
	for _, p := range inStatefulSet(oneOfThree(PlatformStatefulSet), apisixDomain).repair(t) {
		if text := FormatNextStep(p); strings.Count(text, "\n") > maxLines {
			t.Errorf("a step has more than %d lines:\n%s", maxLines, text)
		}
	}
}

func TestStatefulSet_CommandsOmitUnsafeNames(t *testing.T) {
	const unsafe = "$(reboot)"
	for i := range 5 {
		c := inStatefulSet(newTestCluster(5, PlatformStatefulSet), apisixDomain)
		c.diverge(testKeys[:1], memberIDs(1, 2, 3), memberIDs(4, 5))
		c.Members[i].Name = unsafe + "-1"
		c.Members[(i+1)%5].PeerURL = "http://etcd-9.etcd." + unsafe + ".svc:2380"
		for _, p := range c.repair(t) {
			if strings.Contains(p.NextStep.Command, unsafe) {
				t.Errorf("a command contains untrusted text: %s", p.NextStep.Command)
			}
		}
	}
}

// Parallax does not stop a member that is down, but its Pod may be restarting.
func TestStatefulSet_WarnsBeforeRemovingRestartingPod(t *testing.T) {
	c := inStatefulSet(oneOfThree(PlatformStatefulSet), apisixDomain)
	c.plan(t)
	c.Progress.SnapshotDir = "saved"
	c.Members[0].Reachable = false
	c.Divergences = nil
	_, p := c.plan(t)
	checkGolden(t, "restarting-pod-statefulset", FormatNextStep(p))
}

// A preStop hook can remove the member, which makes the planned removal vanish.
func TestStatefulSet_ExplainsOmittedRemoval(t *testing.T) {
	c := inStatefulSet(oneOfThree(PlatformStatefulSet), apisixDomain)
	for range 2 { // The snapshot and the stop.
		plan, _ := c.plan(t)
		c.perform(plan.NextStep)
	}
	c.Members = c.Members[1:]
	_, p := c.plan(t)
	checkGolden(t, "removed-by-hook-statefulset", FormatNextStep(p))
}
