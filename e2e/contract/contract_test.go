// Package contract holds the tests of what clients rely on and must not notice: one suite that is run through several
// plumbings. What a client sees directly at a member is the measure of what it sees through Parallax.
package contract

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// inFull is t.Parallel for tests that -short leaves out: then it is the suite alone, once.
func inFull(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("not with -short")
	}
	t.Parallel()
}

// The same suite, directly and through Parallax, in plain and with TLS on either side, on both and on none.
func TestContract(t *testing.T) {
	if testing.Short() {
		compare(t, binary.Etcd36, true, "https")
		return
	}
	for _, version := range binary.AllEtcdVersions() {
		for name, secure := range map[string]bool{"plain": false, "TLS": true} {
			t.Run(version+"/"+name, func(t *testing.T) {
				t.Parallel()
				compare(t, version, secure, "http", "https", "unix")
			})
		}
	}
}

// Points 5 and 6 where members differ: all that is said on one connection is said by one member, in its own name and
// version, and connections go to all of them.
func TestEachMemberSpeaksForItself(t *testing.T) {
	inFull(t)
	c := cluster.StartT(t, cluster.Options{Versions: []string{binary.Etcd35, binary.Etcd36, binary.Etcd36}})
	p := through(t, c, place(t), []string{"http"})[0]
	seen := make(map[uint64]bool)
	for range 6 {
		conn := p.grpc(t)
		var id uint64
		for range 5 {
			state, err := pb.NewMaintenanceClient(conn).Status(patient(t), new(pb.StatusRequest))
			if err != nil {
				t.Fatal(err)
			}
			got, err := pb.NewKVClient(conn).Range(patient(t), &pb.RangeRequest{Key: []byte("k")})
			if err != nil {
				t.Fatal(err)
			}
			if id == 0 {
				id = state.Header.MemberId
			}
			m := memberOf(c, id)
			if m == nil || got.Header.MemberId != id || state.Header.MemberId != id || state.Version != m.Version ||
				got.Header.ClusterId != state.Header.ClusterId {
				t.Fatalf("the connection to %x has status %v and header %v", id, state, got.Header)
			}
		}
		seen[id] = true
	}
	if len(seen) != 3 {
		t.Errorf("six connections went to %d of three members", len(seen))
	}
}

func memberOf(c *cluster.Cluster, id uint64) *cluster.Member {
	for _, m := range c.Members {
		if m.ID == id {
			return m
		}
	}
	return nil
}

// As many streams as the member allows, and what comes beyond them is the member's to answer.
func TestStreamsThatTheMemberAllows(t *testing.T) {
	inFull(t)
	c := cluster.StartT(t, cluster.Options{Size: 1, ExtraFlags: []string{"--max-concurrent-streams=5"}})
	var want *transcript
	for _, p := range append([]*plumbing{directly(c)}, through(t, c, place(t), []string{"http"})...) {
		saw := manyStreams(t, p)
		waitingStreams(t, p)
		if want == nil {
			want = saw
		}
		want.compare(t, saw)
	}
}
