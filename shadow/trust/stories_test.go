package trust_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

type ids = []quorum.MemberID

// parseCluster reads a picture with one word for each member, from m1 on.
func parseCluster(t *testing.T, picture string) cluster {
	stores := map[string]store{
		"ok":       {},
		"corrupt":  corruptValue.apply(store{}),
		"corrupt2": sameKeyCorrupt.apply(store{}),
		"skipped":  skippedWrite.apply(store{}),
		"skipped2": otherSkip.apply(store{}),
		"ahead":    loneWrite.apply(store{}),
		"both":     otherSkip.apply(corruptValue.apply(store{})),
	}
	var c cluster
	for i, word := range strings.Fields(picture) {
		c.voters, c.ids[i] = c.voters|only(i), uint8(i+1)
		if word != "down" {
			require.Contains(t, stores, word)
			c.up, c.stores[i] = c.up|only(i), stores[word]
		}
	}
	return c
}

// An ending is a verdict, and the members that serve under it.
type ending struct {
	convicted, tied, survivors, serving ids
	tie                                 trust.Tie
}

// tell shows pictures to a new process, which it restarts at the step "restart".
func tell(t *testing.T, s setup, steps ...string) (e ending) {
	synctest.Test(t, func(t *testing.T) {
		p := s.start()
		var c cluster
		for _, step := range steps {
			if step == "restart" {
				p = setup{saved: p.save()}.start()
			} else {
				c = parseCluster(t, step)
			}
			p.observe(c)
		}
		v := p.verdict()
		e = ending{c.idsOf(v.convicted), c.idsOf(v.tied), c.idsOf(v.survivors), c.idsOf(v.serving(c)), v.tie}
	})
	return e
}

func TestStories(t *testing.T) {
	// The previous release saved no marks.
	const oldState = `{"id":"a1","cluster_id":"1","suspects":["1"],"divergent":["1"],"avoided":["1"]}`

	for _, tt := range []struct {
		name  string
		setup setup
		steps []string
		want  ending
	}{
		{
			name:  "the culprit stays the culprit while a peer is down",
			steps: []string{"skipped ok ok", "skipped ok down"},
			want:  ending{convicted: ids{1}, serving: ids{2}},
		},
		{
			name:  "service goes on after a restart while a peer is down",
			steps: []string{"skipped ok ok", "skipped ok down", "restart"},
			want:  ending{convicted: ids{1}, serving: ids{2}},
		},
		{
			name:  "the survivor serves beside copies of a corrupt value",
			steps: []string{"corrupt ok ok", "corrupt ok down", "restart", "corrupt ok corrupt"},
			want:  ending{convicted: ids{1, 3}, survivors: ids{2}, serving: ids{2}},
		},
		{
			name:  "the survivor does not serve beside copies of a skipped write",
			steps: []string{"skipped ok ok", "skipped ok down", "skipped ok skipped"},
			want:  ending{convicted: ids{1, 3}, survivors: ids{2}},
		},
		{
			name:  "stopping a copy does not let an outnumbered survivor serve",
			steps: []string{"skipped ok ok", "skipped ok skipped", "skipped ok down", "restart"},
			want:  ending{convicted: ids{1, 3}, survivors: ids{2}},
		},
		{
			name:  "copies that are a majority of their own convict nobody",
			steps: []string{"corrupt ok ok ok ok", "corrupt corrupt corrupt corrupt ok"},
			want:  ending{convicted: ids{1, 2, 3, 4}, survivors: ids{5}, serving: ids{5}},
		},
		{
			name:  "the revision of a healed member makes nobody a copy",
			steps: []string{"skipped skipped ok ok ok", "skipped ok ok ok ok", "skipped ok ahead ok ok"},
			want:  ending{convicted: ids{1, 2}, tied: ids{3, 4, 5}, tie: trust.TieOverRevisions, serving: ids{4, 5}},
		},
		{
			name:  "a difference while a member is down is a true tie",
			steps: []string{"skipped ok down"},
			want:  ending{tied: ids{1, 2}, tie: trust.TieOverRevisions},
		},
		{
			name:  "a member that starts after a tie outvotes a stopped member",
			steps: []string{"skipped ok down", "down ok down", "down ok ok"},
			want:  ending{convicted: ids{1}, serving: ids{2, 3}},
		},
		{
			name:  "a corrupt member does not help to convict the second of three",
			steps: []string{"corrupt ok ok", "corrupt skipped2 ok"},
			want:  ending{convicted: ids{1}, tied: ids{2, 3}, tie: trust.TieOverRevisions, serving: ids{3}},
		},
		{
			name:  "the other three of five convict a second member",
			steps: []string{"corrupt ok ok ok ok", "corrupt skipped2 ok ok ok"},
			want:  ending{convicted: ids{1, 2}, serving: ids{3, 4, 5}},
		},
		{
			name:  "a tie outlasts a member that stops",
			steps: []string{"corrupt ok ok", "corrupt corrupt2 ok", "corrupt corrupt2 down"},
			want:  ending{convicted: ids{1}, tied: ids{2, 3}, tie: trust.TieOverData, serving: ids{2}},
		},
		{
			name:  "a checksum breaks a tie",
			setup: setup{hasChecksums: true},
			steps: []string{"corrupt ok down"},
			want:  ending{convicted: ids{1}, serving: ids{2}},
		},
		{
			name:  "a majority that fails a checksum convicts nobody",
			setup: setup{hasChecksums: true},
			steps: []string{"corrupt ok corrupt"},
			want:  ending{tied: ids{1, 2, 3}, tie: trust.TieOverData, serving: ids{1, 2, 3}},
		},
		{
			name:  "convicted members are not tied with each other",
			setup: setup{hasChecksums: true},
			steps: []string{"corrupt ok ok", "corrupt corrupt2 ok", "corrupt corrupt2 down", "restart"},
			want:  ending{convicted: ids{1, 2}, survivors: ids{3}},
		},
		{
			name:  "a conviction without marks stands",
			setup: setup{saved: oldState},
			steps: []string{"skipped ok down"},
			want:  ending{convicted: ids{1}, serving: ids{2}},
		},
		{
			name:  "without marks a copy is tied with the healthy member",
			setup: setup{saved: oldState},
			steps: []string{"corrupt ok corrupt"},
			want:  ending{convicted: ids{1}, tied: ids{2, 3}, tie: trust.TieOverData, serving: ids{2, 3}},
		},
		{
			name:  "a conviction without marks gets them from the next majority",
			setup: setup{saved: oldState},
			steps: []string{"corrupt ok ok", "corrupt ok corrupt"},
			want:  ending{convicted: ids{1, 3}, survivors: ids{2}, serving: ids{2}},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			require.Equal(t, tt.want, tell(t, tt.setup, tt.steps...))
		})
	}
}

// This is a known gap. Each proxy ignores the changes of the member that it has convicted for a value, and sees
// exactly what it would see if the other proxy did not exist. Closing the gap means that neither member serves,
// even if there is only one proxy.
func TestStories_TwoProxiesCanServeTwoHistories(t *testing.T) {
	older := tell(t, setup{}, "corrupt ok ok", "corrupt corrupt ok", "down both ok")
	newer := tell(t, setup{}, "corrupt corrupt ok", "down both ok")
	require.Equal(t, ids{3}, older.serving)
	require.Equal(t, ids{2}, newer.serving)
}
