package repair

import (
	"os"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newSavedRepair saves a repair of m3 in the default directory. args are the flags of the current command.
func newSavedRepair(t *testing.T, o *Options, args ...string) *repair {
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	o.Target.AddFlags(flags, etcdclient.System{RootDir: t.TempDir(), Environ: []string{"HOME=" + t.TempDir()}})
	require.NoError(t, flags.Parse(args))
	require.NoError(t, o.LoadConnectionSettings())
	o.Dir = defaultDir(o.System, true)

	r := &repair{Options: o, decision: &decision{
		ClusterID: 7, MemberID: 3, Name: "m3", PeerURLs: peerURLs(3), NumVoters: 3, Keep: []quorum.MemberID{1, 2},
		Endpoints: []string{"http://m1:2379", "http://m2:2379"}, Seeds: []string{"http://m2:2379", "http://m3:2379"},
	}}
	require.NoError(t, r.saveDecision())
	return r
}

func TestFindUnfinished_ReturnsCommandsThatContinueRepair(t *testing.T) {
	// With port forwards, the endpoints are the only way to reach the target, or the learner that
	// replaces it.
	const endpoints = " --endpoints=http://m1:2379,http://m2:2379,http://m3:2379"
	for flags, options := range map[string]*Options{
		"":                      {},
		" --unit=events":        {Unit: "events.service"},
		" --manual --member=m3": {Manual: true, Member: "m3"},
	} {
		r := newSavedRepair(t, options, "--endpoints=http://m1:2379")
		assert.Nil(t, FindUnfinished(&r.Target, 8), "the repair is of another cluster")

		got := FindUnfinished(&r.Target, 7)
		require.NotNil(t, got)
		assert.Equal(t, "parallax repair remove"+endpoints+flags, got.Remove)
		assert.Equal(t, "parallax repair rejoin"+endpoints+flags, got.Rejoin)
		assert.Empty(t, got.CheckKept, "a kept member has been asked")
	}
}

func TestFindUnfinished_NeedsNoResponseFromCluster(t *testing.T) {
	r := newSavedRepair(t, &Options{}, "--endpoints=http://m3:2379")
	r.decision.NeedsKeyReads = true
	require.NoError(t, r.saveDecision())

	got := FindUnfinished(&r.Target, 0)
	require.NotNil(t, got)
	assert.Equal(t, "parallax check --endpoints=http://m1:2379,http://m2:2379", got.CheckKept)
	assert.Contains(t, got.Rejoin, "--read-keys")
}

func TestLoadDecision_RefusesIncompleteFile(t *testing.T) {
	r := newSavedRepair(t, &Options{Member: "3"})
	require.NoError(t, r.loadDecision())
	saved, err := os.ReadFile(r.decisionPath())
	require.NoError(t, err)

	for _, field := range []string{`"cluster_id"`, `"name"`, `"peer_urls"`, `"keep"`, `"voters"`} {
		damaged := strings.Replace(string(saved), field, `"unknown"`, 1)
		require.NoError(t, os.WriteFile(r.decisionPath(), []byte(damaged), 0o600))
		assert.Equal(t, "see repair-resume", outcome(t, "ok", r.loadDecision()), "without %s", field)
		assert.Nil(t, FindUnfinished(&r.Target, 0), "without %s", field)
	}
}

func TestSeeds_AddsKeptMembersOnlyIfRepairMayStopOnlyEndpoint(t *testing.T) {
	for endpoints, want := range map[string]string{
		"http://m3:2379":                    "[http://m1:2379 http://m2:2379 http://m3:2379]",
		"http://m1:2379":                    "[http://m1:2379]",
		"http://forward:1,http://forward:2": "[http://forward:1 http://forward:2]",
	} {
		r := newSavedRepair(t, &Options{}, "--endpoints="+endpoints)
		require.NoError(t, r.loadDecision())
		seeds, err := r.seeds()
		assert.Equal(t, want, outcome(t, seeds, err))
	}
}

func TestOpenDir_AdmitsOneCommandAtATime(t *testing.T) {
	r := &repair{Options: &Options{}}
	r.RootDir = t.TempDir()
	unlock, err := r.openDir()
	require.NoError(t, err)
	defer unlock()
	assert.DirExists(t, r.RootDir+"/var/lib/parallax-repair")

	_, err = r.openDir()
	require.ErrorContains(t, err, "another repair command")
}

func TestDecision_RestoresOddNumberOfVoters(t *testing.T) {
	for name, test := range map[string]struct {
		members states
		reason  replaceReason
		want    int
	}{
		"a learner does not count":         {states{voter, voter, learner, down}, reasonDown, 3},
		"another member is out for repair": {states{voter, voter, voter, removed, down}, reasonDown, 5},
		"the target has been removed too":  {states{voter, voter, voter, removed, removed}, reasonRemoved, 5},
	} {
		var d decision
		d.complete(test.reason, nil, newMembers(test.members))
		assert.Equal(t, test.want, d.NumVoters, name)
	}
}

// A learner of etcd 3.4 serves no snapshot.
func TestCommandLine_RejoinsWithKeyReadsOnEtcd34(t *testing.T) {
	r := newSavedRepair(t, &Options{})
	r.latest.runsEtcd34 = true
	assert.Equal(t, "parallax repair rejoin --read-keys", r.commandLine("rejoin"))
	assert.Equal(t, "parallax repair undo", r.commandLine("undo"))
}
