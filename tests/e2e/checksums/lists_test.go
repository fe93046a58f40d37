package checksums

import (
	"cmp"
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestSortedList_HidesCorruptValue sends lists that are too long for Parallax to repeat on a peer.
func TestSortedList_HidesCorruptValue(t *testing.T) {
	t.Parallel()
	for i, tc := range []struct {
		name   string
		option clientv3.OpOption
	}{
		{"descending", clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)},
		{"by modification", clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend)},
		{"revision filter", clientv3.WithMinModRev(2)},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if i > 0 {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			forEachRoute(t, func(t *testing.T, r route) {
				testList(t, r, cluster.Options{}, func(t *testing.T, client *clientv3.Client) map[string]string {
					return valuesOf(get(t, client, prefix, clientv3.WithPrefix(), tc.option).Kvs)
				})
			})
		})
	}
}

// TestPagedList_HidesCorruptValueIfPeersAreDistant lists 60 pages. A round trip to a peer for each would take
// longer than a connection may wait, so the last pages are not compared with a peer.
func TestPagedList_HidesCorruptValueIfPeersAreDistant(t *testing.T) {
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		testList(t, r, cluster.Options{RemoteRoundTrip: 70 * time.Millisecond}, listInPages)
	})
}

// listInPages reads four keys at a time, at the revision of the first page.
func listInPages(t *testing.T, client *clientv3.Client) map[string]string {
	values := map[string]string{}
	var revision int64
	for key := prefix; ; {
		page := get(t, client, key, clientv3.WithRange(prefixEnd),
			clientv3.WithLimit(4), clientv3.WithRev(revision), clientv3.WithSerializable())
		maps.Copy(values, valuesOf(page.Kvs))
		if !page.More {
			return values
		}
		key, revision = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", cmp.Or(revision, page.Header.Revision)
	}
}

func testList(t *testing.T, r route, opts cluster.Options, list func(*testing.T, *clientv3.Client) map[string]string) {
	s := startSite(t, opts)
	s.put(t, damagedKey, goodValue)
	url, p := r.open(t, s)
	client := connect(t, url)
	corrupt(t, s.m1)

	start := time.Now()
	values := list(t, client)
	t.Logf("the client got %q after %v", values[damagedKey], time.Since(start))
	logResponses(t, p)
	require.Len(t, values, otherKeys.Count+1)
	require.Equal(t, r.wantValue(), values[damagedKey])
	if r == defaultProxy {
		assertOnlyDrained(t, p, s.m1)
	}
}
