package repair

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

func peerURLs(n int) []string { return []string{fmt.Sprintf("http://host%d", n)} }

// A state is the condition in which a member is observed.
type state string

const (
	voter   state = "a voter that is in sync"
	behind  state = "a voter that responds, but is not in sync"
	down    state = "a voter that does not respond"
	learner state = "a learner"
	removed state = "no longer in the member list"
)

type states []state

var (
	threeVoters = states{voter, voter, voter}
	fiveVoters  = states{voter, voter, voter, voter, voter}
)

// newMembers returns m1, m2 and so on, in the given states. Their leader is m1.
func newMembers(all states) (members memberList) {
	for i, state := range all {
		m := member{
			id: quorum.MemberID(i + 1), name: fmt.Sprint("m", i+1), peerURLs: peerURLs(i + 1),
			isLearner: state == learner, inSync: state == voter,
		}
		if state != down {
			m.endpoint, m.leader = m.name+":2379", 1
		}
		if state != removed {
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
	// The command runs on the host of m3, and the other two members are in sync.
	for name, test := range map[string]struct {
		m3      state
		local   host.State
		options Options
		want    string
	}{
		"running":                     {voter, running, Options{}, "m3"},
		"named by ID":                 {voter, running, Options{Member: "3"}, "m3"},
		"wrong host":                  {voter, running, Options{Member: "m2"}, "see repair"},
		"copy of a running member":    {voter, stopped, Options{}, "see repair"},
		"same name, other address":    {down, namesake, Options{Member: "m3"}, "see repair"},
		"wiped":                       {down, wiped, Options{}, "m3"},
		"wiped, runs elsewhere":       {voter, wiped, Options{}, "see repair"},
		"wiped, in its own cluster":   {down, foreign, Options{}, "m3"},
		"own cluster, runs elsewhere": {voter, foreign, Options{}, "see repair"},
		"known only by its data":      {down, noURLs, Options{}, "m3"},
		"removed":                     {removed, stopped, Options{}, "m3"},
		"removed, no peer URLs":       {removed, noURLs, Options{}, "see repair-manual"},
		"removed and wiped":           {removed, wiped, Options{}, "see repair"},
		"removed, wiped and named":    {removed, wiped, Options{Member: "m3"}, "m3"},
		"other cluster":               {removed, foreign, Options{Member: "m3"}, "see repair"},
		"manual":                      {voter, wiped, Options{Manual: true, Member: "m3"}, "m3"},
		"manual, unknown":             {removed, wiped, Options{Manual: true, Member: "m3"}, "see repair-manual"},
		"manual, removed":             {removed, wiped, Options{Manual: true, Member: "m3", PeerURLs: urls}, "m3"},
	} {
		r := &repair{Options: &test.options}
		obs := observation{clusterID: clusterID, members: newMembers(states{voter, voter, test.m3})}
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
	// The target is the last member.
	for name, test := range map[string]struct {
		members states
		keep    []string
		want    string
	}{
		"the target is running":          {members: threeVoters, want: "[m1 m2]"},
		"the target is down":             {members: states{voter, voter, down}, want: "[m1 m2]"},
		"the target has been removed":    {members: states{voter, voter, removed}, want: "[m1 m2]"},
		"the target is a learner":        {members: states{voter, learner}, want: "[m1]"},
		"a learner is not kept":          {members: states{voter, voter, learner, voter}, want: "[m1 m2]"},
		"five voters can spare a second": {members: states{voter, down, voter, voter, voter}, want: "[m1 m3 m4]"},
		"the target is the only voter":   {members: states{voter}, want: "see foreign-cluster"},
		"two voters can spare none":      {members: states{voter, voter}, want: "see quorum-lost"},
		"a needed voter is down":         {members: states{voter, down, voter}, want: "see member-down"},
		"a needed voter is behind":       {members: states{voter, behind, learner, voter}, want: "see member-down"},
		"the leader cannot be reached": {
			members: states{down, voter, voter, voter, voter}, want: "see repair-manual",
		},
		"--keep has names and an ID":  {members: fiveVoters, keep: []string{"m4", "2", "m1"}, want: "[m1 m2 m4]"},
		"--keep names a member twice": {members: threeVoters, keep: []string{"m1", "1"}, want: "see sides"},
		"--keep names the target":     {members: threeVoters, keep: []string{"m1", "m2", "m3"}, want: "see sides"},
	} {
		r := &repair{Options: &Options{Keep: test.keep}}
		obs := observation{members: newMembers(test.members)}
		keep, err := r.candidatesToKeep(obs, obs.members.withID(quorum.MemberID(len(test.members))))
		assert.Equal(t, test.want, outcome(t, keep.names(), err), name)
	}
}

func TestCandidatesToKeep_StaysWithinSavedDecision(t *testing.T) {
	// The decision replaces m5, and has left out m4 because it differs.
	for name, test := range map[string]struct {
		m4   state
		keep []string
		want string
	}{
		"m4 is still running": {m4: voter, want: "[m1 m2 m3]"},
		"the original --keep names m4, which has stopped": {
			m4: down, keep: []string{"m1", "m2", "m3", "m4"}, want: "[m1 m2 m3]",
		},
		"--keep needs m4 for a majority": {m4: voter, keep: []string{"m1", "m2", "m4"}, want: "see sides"},
	} {
		r := &repair{Options: &Options{Keep: test.keep}, decision: &decision{Keep: parseIDs("m1 m2 m3")}}
		obs := observation{members: newMembers(states{voter, voter, voter, test.m4, down})}
		keep, err := r.candidatesToKeep(obs, obs.members[4])
		assert.Equal(t, test.want, outcome(t, keep.names(), err), name)
	}
}

func TestExitError_SaysWhatToDoNext(t *testing.T) {
	usage, refused := cli.UsageErrorf("wrong flag"), refuse("repair", "not safe")
	assert.Equal(t, usage, exitError(t.Context(), usage))
	assert.Equal(t, cli.ExitError{Code: cli.ExitInconclusive, Err: refused}, exitError(t.Context(), refused))
	require.ErrorContains(t, exitError(t.Context(), fs.ErrPermission), "run the command as root")
	require.ErrorContains(t, exitError(t.Context(), io.EOF), "Parallax has deleted no data")

	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorContains(t, exitError(interrupted, refused), "interrupted; run the command again")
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

func TestOptions_RejectInvalidFlags(t *testing.T) {
	for want, o := range map[string]*Options{
		"--manual requires --member": {Manual: true},
		"--unit cannot be combined":  {Manual: true, Member: "m3", Unit: "etcd"},
		"--data-dir":                 {DataDir: "/data"},
		"--peer-urls":                {PeerURLs: peerURLs(3)},
		"--timeout must be positive": {Unit: "etcd"},
	} {
		require.ErrorContains(t, o.validate(), want)
	}
}

func TestIdentify_DoesNotGuessBetweenNamesakes(t *testing.T) {
	r := &repair{Options: &Options{Manual: true, Member: "etcd"}}
	_, err := r.identify(observation{members: memberList{{id: 1, name: "etcd"}, {id: 2, name: "etcd"}}}, host.State{})
	require.ErrorContains(t, err, "pass an ID")
}

func TestOperator_SaysWithWhichDataToStart(t *testing.T) {
	var out strings.Builder
	o := operator{&repair{
		out: &out, progress: cli.NewProgress(io.Discard), decision: &decision{Name: "m3", PeerURLs: peerURLs(3)},
	}}
	out.WriteString("# The learner has never run\n")
	require.NoError(t, o.Join(t.Context(), 4, "PEERS"))

	out.WriteString("# The learner has run before\n")
	o.latest.members = memberList{{id: 4, name: "m3"}}
	require.NoError(t, o.Join(t.Context(), 4, "PEERS"))

	out.WriteString("# A repair on k3s is undone\n")
	o.decision.Installer = "k3s"
	require.NoError(t, o.Resume(t.Context(), 3, true))
	testutil.Golden(t, "testdata/manual-starts.txt", out.String())
}
