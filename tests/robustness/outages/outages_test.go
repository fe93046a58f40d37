// Package outages measures whether Parallax makes etcd operations worse for clients
// than they are without it.
//
// Each row of its output is one scenario in one authentication setup, on a new
// cluster. Clients use that cluster by four routes at the same time: directly,
// through HAProxy, and through Parallax with --wait-for-majority=false and with its defaults.
//
// The first table shows the harm that ordinary events do to a conditional load. The
// second shows for how long a single writer fails, also with authentication and in
// disaster recovery. In the third, some endpoints belong to another cluster, and the
// test also counts the acknowledged writes that are missing from the real one.
package outages

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// maxConcurrentRows leaves two cores half idle, because a row uses about a quarter of one.
const maxConcurrentRows = 4

// defaultRows run even without FULL=1: a restart, a stall and a foreign member.
var defaultRows = []string{"rolling-restart/no-auth", "defragment/no-auth", "wiped/with-user"}

func TestOutages(t *testing.T) {
	for _, name := range defaultRows {
		if !slices.ContainsFunc(allRows(), func(r row) bool { return r.name() == name }) {
			t.Fatalf("there is no row %s", name)
		}
	}
	for _, version := range binary.EtcdVersionsOr(binary.Etcd36) {
		// Build everything first, so that no build runs during a measurement.
		_, etcdErr := binary.Etcd(t.Context(), version)
		_, etcdutlErr := binary.Etcdutl(t.Context())
		_, parallaxErr := binary.Parallax(t.Context(), false)
		require.NoError(t, etcdErr)
		require.NoError(t, etcdutlErr)
		require.NoError(t, parallaxErr)

		rows := allRows()
		results := make([]*result, len(rows))
		subtests := harness.NewSubtests(t, maxConcurrentRows)
		for i, r := range rows {
			subtests.Go(r.name()+"/"+version, func(t *testing.T) {
				if !slices.Contains(defaultRows, r.name()) {
					harness.SkipUnlessFull(t)
				}
				res := &result{row: r}
				results[i] = res
				*res = runTrial(t, version, r)
				t.Run("without the wait", func(t *testing.T) { res.check(t, res.proxied) })
				t.Run("default", func(t *testing.T) { res.check(t, res.waiting) })
			})
		}
		subtests.Wait()
		t.Log("\n" + formatTables(version, slices.DeleteFunc(results, func(r *result) bool { return r == nil })))
	}
}

// check fails the test if the clients of one instance of Parallax have fared too badly.
func (r result) check(t *testing.T, m measurement) {
	if v := r.verdict(m); v.isFailure() {
		t.Errorf("%s; last error through Parallax: %v; directly: %v", v, m.lastErr, r.direct.lastErr)
	}
}

// An authSetup says whether etcd requires authentication, and whether Parallax
// has a user for its own requests. Clients always have the credentials that
// they need.
type authSetup struct {
	name, title     string
	isEnabled       bool
	parallaxHasUser bool
}

var authSetups = []authSetup{
	{name: "no-auth", title: "off"},
	{name: "with-user", title: "on", isEnabled: true, parallaxHasUser: true},
	{name: "no-user", title: "on, no user for Parallax", isEnabled: true},
}

// permitsProbes reports whether Parallax can ask the members which cluster they
// belong to.
func (a authSetup) permitsProbes() bool { return !a.isEnabled || a.parallaxHasUser }

// A row is a scenario in one authentication setup.
type row struct {
	scenario scenario
	auth     authSetup
}

// name returns the name of the subtest, such as "wiped/no-user".
func (r row) name() string { return r.scenario.name + "/" + r.auth.name }

// measuresHarm reports whether the row runs the conditional load, which cannot log in.
func (r row) measuresHarm() bool { return r.scenario.load != nil && !r.auth.isEnabled }

func allRows() (rows []row) {
	for _, s := range scenarios {
		for _, auth := range authSetups {
			if auth.isEnabled && s.omitsAuth {
				continue
			}
			if auth.parallaxHasUser || !s.changesPassword {
				rows = append(rows, row{s, auth})
			}
		}
	}
	return rows
}
