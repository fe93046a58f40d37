package repair

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair/host"
)

func peerURLs(n int) []string { return []string{fmt.Sprintf("http://host%d", n)} }

// newMembers returns m1, m2 and so on, which follow m1. Each character of states
// describes one: a voter (v), a voter that is down (d) or behind (b), a learner
// (l), or a member that has been removed (-).
func newMembers(states string) (members memberList) {
	for i, state := range states {
		m := member{
			id: quorum.MemberID(i + 1), name: fmt.Sprint("m", i+1), peerURLs: peerURLs(i + 1),
			isLearner: state == 'l', inSync: state == 'v',
		}
		if state != 'd' {
			m.endpoint, m.leader = m.name+":2379", 1
		}
		if state != '-' {
			members = append(members, m)
		}
	}
	return members
}

// outcome returns the result as text, or the runbook section that err refers to.
func outcome(t *testing.T, result any, err error) string {
	t.Helper()
	if err == nil {
		return fmt.Sprint(result)
	}
	refused, ok := errors.AsType[refusal](exitError(t.Context(), err))
	if !ok {
		t.Fatalf("the error is not a refusal: %v", err)
	}
	return "see " + refused.topic
}

func TestIdentify(t *testing.T) {
	const clusterID = 7
	urls := peerURLs(3)
	var (
		wiped    = host.State{Name: "m3", PeerURLs: urls}
		stopped  = host.State{Name: "m3", PeerURLs: urls, MemberID: 3, ClusterID: clusterID}
		running  = host.State{Name: "m3", PeerURLs: urls, MemberID: 3, ClusterID: clusterID, IsRunning: true}
		foreign  = host.State{Name: "m3", PeerURLs: urls, MemberID: 9, ClusterID: clusterID + 1, IsRunning: true}
		noURLs   = host.State{Name: "m3", MemberID: 3, ClusterID: clusterID}
		namesake = host.State{Name: "m3", PeerURLs: peerURLs(9)}
	)
	for name, test := range map[string]struct {
		members string
		local   host.State
		options Options
		want    string
	}{
		"running":                   {"vvv", running, Options{}, "m3"},
		"named by ID":               {"vvv", running, Options{Member: "3"}, "m3"},
		"wrong host":                {"vvv", running, Options{Member: "m2"}, "see repair"},
		"copy of a running member":  {"vvv", stopped, Options{}, "see repair"},
		"same name, other address":  {"vvd", namesake, Options{Member: "m3"}, "see repair"},
		"wiped":                     {"vvd", wiped, Options{}, "m3"},
		"wiped, runs elsewhere":     {"vvv", wiped, Options{}, "see repair"},
		"wiped, in its own cluster": {"vvd", foreign, Options{}, "m3"},
		"removed":                   {"vv-", stopped, Options{}, "m3"},
		"removed, no peer URLs":     {"vv-", noURLs, Options{}, "see repair-manual"},
		"removed and wiped":         {"vv-", wiped, Options{}, "see repair"},
		"removed, wiped and named":  {"vv-", wiped, Options{Member: "m3"}, "m3"},
		"other cluster":             {"vv-", foreign, Options{Member: "m3"}, "see repair"},
		"manual":                    {"vvv", wiped, Options{Manual: true, Member: "m3"}, "m3"},
		"manual, unknown":           {"vv-", wiped, Options{Manual: true, Member: "m3"}, "see repair-manual"},
		"manual, removed":           {"vv-", wiped, Options{Manual: true, Member: "m3", PeerURLs: urls}, "m3"},
	} {
		r := &repair{Options: &test.options}
		obs := observation{clusterID: clusterID, members: newMembers(test.members)}
		target, err := r.identify(obs, test.local)
		if got := outcome(t, target, err); got != test.want {
			t.Errorf("%s: got %q (error: %v), want %q", name, got, err, test.want)
		}
		if err == nil {
			assert.Equal(t, obs.members.withID(3).id, target.id, name)
			assert.Equal(t, urls, target.peerURLs, name)
		}
	}
}

func TestCandidatesToKeep(t *testing.T) {
	// The member to replace is the last one.
	for _, test := range []struct {
		members string
		keep    []string
		want    string
	}{
		{"vvv", nil, "[m1 m2]"},
		{"vvd", nil, "[m1 m2]"},
		{"vv-", nil, "[m1 m2]"},
		{"vl", nil, "[m1]"},
		{"vvlv", nil, "[m1 m2]"},
		{"vdvvv", nil, "[m1 m3 m4]"},
		{"v", nil, "see foreign-cluster"},
		{"vv", nil, "see quorum-lost"},
		{"vdv", nil, "see member-down"},
		{"vblv", nil, "see member-down"},
		{"dvvvv", nil, "see repair-manual"},
		{"vvvvv", []string{"m4", "2", "m1"}, "[m1 m2 m4]"},
		{"vvv", []string{"m1", "1"}, "see sides"},
		{"vvv", []string{"m1", "m2", "m3"}, "see sides"},
	} {
		r := &repair{Options: &Options{Keep: test.keep}}
		obs := observation{members: newMembers(test.members)}
		keep, err := r.candidatesToKeep(obs, obs.members.withID(quorum.MemberID(len(test.members))))
		if got := outcome(t, keep.names(), err); got != test.want {
			t.Errorf("%s with --keep=%v: got %q (error: %v), want %q", test.members, test.keep, got, err, test.want)
		}
	}
}

func TestPrintAction_HighlightsOnlyWithColor(t *testing.T) {
	const plain = `ACTION: Stop m3\x1b[2J.` // the member's name is escaped in both cases
	for useColor, want := range map[bool]string{
		false: plain + "\n",
		true:  "\n\x1b[1;33m" + plain + "\x1b[0m\n",
	} {
		var out strings.Builder
		r := &repair{out: &out, useColor: useColor, progress: cli.NewProgress(io.Discard)}
		r.printActionf("Stop %s.\n", "m3\x1b[2J")
		assert.Equal(t, want, out.String())
	}
}

func TestInitialCluster(t *testing.T) {
	for _, test := range []struct {
		ownName, otherName string
		otherURLs          []string
		want               string
	}{
		{"m1", "m2", []string{"http://[::1]:2380", "http://b"}, "m1=http://host1,m2=http://[::1]:2380,m2=http://b"},
		{"m1", "", peerURLs(2), "2=http://host2,m1=http://host1"},
		{"m1", "m1", peerURLs(2), "2=http://host2,m1=http://host1"},
		{"m1", "$(reboot)\"\nExecStart=", peerURLs(2), "2=http://host2,m1=http://host1"},
		{"m1", "m2", []string{"http://b --force-new-cluster"}, "see replace"},
		{"m 1", "m2", peerURLs(2), "see replace"},
	} {
		others := memberList{{id: 2, name: test.otherName, peerURLs: test.otherURLs}}
		value, err := initialCluster(others, &decision{Name: test.ownName, PeerURLs: peerURLs(1)})
		if got := outcome(t, value, err); got != test.want {
			t.Errorf("%+v: got %q", test, got)
		}
	}
}
