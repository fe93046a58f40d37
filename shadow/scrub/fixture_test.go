package scrub

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// pollTimeout limits how long a test waits for a fake member to reach a state.
const pollTimeout = 20 * time.Second

// pollUntil calls cond every millisecond, and reports whether it returned true
// within pollTimeout.
func pollUntil(cond func() bool) bool {
	for deadline := time.Now().Add(pollTimeout); !cond(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// A fakeStore is the key-value store of a fake member. It keeps no history:
// each key has one record, which is visible from its mod revision on.
type fakeStore struct {
	mu sync.Mutex
	// kvs is sorted by key.
	kvs               []*mvccpb.KeyValue
	compactedRevision int64

	// indexWalkLengths holds the number of index entries that each read visited.
	indexWalkLengths []int
	// readCounts holds the number of times that each key was returned.
	readCounts map[string]int
	// beforeRead, if not nil, is called before each read. If it returns an error,
	// the read fails.
	beforeRead func(req *pb.RangeRequest) error
}

// reset replaces the store's records and clears all other state.
func (s *fakeStore) reset(kvs []*mvccpb.KeyValue) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.kvs = kvs
	s.compactedRevision = 0
	s.indexWalkLengths = nil
	s.readCounts = map[string]int{}
	s.beforeRead = nil
}

// searchKey returns the index of the first record whose key is not less than
// key. s.mu must be held.
func (s *fakeStore) searchKey(key []byte) int {
	return sort.Search(len(s.kvs), func(i int) bool { return bytes.Compare(s.kvs[i].Key, key) >= 0 })
}

// serveRange handles a Range request. Like etcd, it visits all keys in the
// range regardless of the limit, and omits records that are newer than the
// requested revision. It rejects open-ended ranges, unless they start
// with 0xff.
func (s *fakeStore) serveRange(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	s.mu.Lock()
	beforeRead := s.beforeRead
	s.mu.Unlock()
	if beforeRead != nil {
		if err := beforeRead(req); err != nil {
			return nil, err
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if req.GetRevision() < s.compactedRevision {
		return nil, membertest.ErrCompacted
	}
	first := s.searchKey(req.GetKey())
	last := len(s.kvs)
	switch end := req.GetRangeEnd(); {
	case len(end) == 0:
		last = s.searchKey(append(slices.Clone(req.GetKey()), 0))
	case !bytes.Equal(end, []byte{0}):
		last = s.searchKey(end)
	case req.GetKey()[0] != 0xff:
		return nil, fmt.Errorf("unexpected open-ended range from %q", req.GetKey())
	}

	resp := &pb.RangeResponse{}
	for _, kv := range s.kvs[first:max(first, last)] {
		if kv.ModRevision > req.GetRevision() {
			continue
		}
		resp.Count++
		if req.GetLimit() != 0 && resp.Count > req.GetLimit() {
			continue
		}
		if req.GetKeysOnly() {
			kv = &mvccpb.KeyValue{
				Key:            kv.Key,
				CreateRevision: kv.CreateRevision,
				ModRevision:    kv.ModRevision,
				Version:        kv.Version,
			}
		}
		resp.Kvs = append(resp.Kvs, kv)
		s.readCounts[string(kv.Key)]++
	}
	s.indexWalkLengths = append(s.indexWalkLengths, max(0, last-first))
	return resp, nil
}

// serveWithCorruptKey returns a Range handler that replaces key with corruptKey
// in its responses, as etcd does if the key field of that record is corrupt.
func (s *fakeStore) serveWithCorruptKey(
	key, corruptKey string,
) func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
		resp, err := s.serveRange(ctx, req)
		for i, kv := range resp.GetKvs() {
			if string(kv.Key) == key {
				resp.Kvs[i] = proto.Clone(kv).(*mvccpb.KeyValue)
				resp.Kvs[i].Key = []byte(corruptKey)
			}
		}
		return resp, err
	}
}

// beforeFirstReadOf calls f once, just before the store serves the first page
// that includes key.
func (s *fakeStore) beforeFirstReadOf(key string, f func()) {
	var called atomic.Bool
	s.mu.Lock()
	defer s.mu.Unlock()
	s.beforeRead = func(req *pb.RangeRequest) error {
		s.mu.Lock()
		offset := s.searchKey([]byte(key)) - s.searchKey(req.GetKey())
		s.mu.Unlock()
		if requestContainsKey(req, key) && int64(offset) < req.GetLimit() && called.CompareAndSwap(false, true) {
			f()
		}
		return nil
	}
}

func requestContainsKey(req *pb.RangeRequest, key string) bool {
	return kvcheck.Range{Key: req.GetKey(), End: req.GetRangeEnd()}.ContainsKey([]byte(key))
}

// modifyRecord replaces the record for key with a copy that f has modified.
func (s *fakeStore) modifyRecord(key string, f func(kv *mvccpb.KeyValue)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := s.searchKey([]byte(key))
	kv := proto.Clone(s.kvs[i]).(*mvccpb.KeyValue)
	f(kv)
	s.kvs[i] = kv
}

// corruptValue changes the value of key in this store only.
func (s *fakeStore) corruptValue(key string) {
	s.modifyRecord(key, func(kv *mvccpb.KeyValue) { kv.Value = []byte("corrupt") })
}

// A scanFixture is a Scanner for three fake members that start at revision
// 100. It is also the Sink of its scans.
type scanFixture struct {
	*Scanner
	cluster *membertest.Cluster
	stores  [3]*fakeStore
	// divergentKeys lists the keys that were reported as divergent, in ascending
	// order.
	divergentKeys []string
	// pageResults lists the results that were passed to RecordResult.
	pageResults []kvcheck.Result
}

func newScanFixture(t testing.TB) *scanFixture {
	f := &scanFixture{cluster: membertest.Start(t, 3, 100)}
	for i := range f.stores {
		f.stores[i] = &fakeStore{}
		f.stores[i].reset(nil)
		f.cluster.Members[i].Update(func(m *membertest.Member) { m.RangeFunc = f.stores[i].serveRange })
	}

	tracker := cluster.NewTracker(cluster.Config{
		Endpoints: f.cluster.Endpoints(), ProbeInterval: 20 * time.Millisecond,
	})
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { _ = tracker.Run(ctx) })
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	if !pollUntil(func() bool { return len(tracker.View().Members) >= 3 }) {
		t.Fatal("timed out waiting for three members")
	}

	f.Scanner = NewScanner(tracker, nil, 0)
	f.resetChecker()
	return f
}

// resetChecker forgets any broken read. The new breaker is forced, so that scans
// continue with a member down, or with a late probe on a busy machine.
func (f *scanFixture) resetChecker() {
	f.checker = NewChecker(0, kvcheck.NewOneShotBreaker(f.members))
	f.checker.Breaker.Force()
}

func (f *scanFixture) RecordResult(_ *cluster.View, res kvcheck.Result, _ time.Time) {
	for _, d := range res.Differences {
		f.divergentKeys = append(f.divergentKeys, string(d.Key))
	}
	slices.Sort(f.divergentKeys)
	f.divergentKeys = slices.Compact(f.divergentKeys)
	f.pageResults = append(f.pageResults, res)
}

// allKeys selects the whole key space.
var allKeys = SelectKeys(nil, nil)

// resetStores gives all members the same records and discards earlier results.
func (f *scanFixture) resetStores(kvs []*mvccpb.KeyValue) {
	f.divergentKeys = nil
	f.pageResults = nil
	for _, s := range f.stores {
		s.reset(slices.Clone(kvs))
	}
}

// mustScan calls Scan and fails the test if the scan does not complete.
func (f *scanFixture) mustScan(t testing.TB, from, prefix string) Report {
	t.Helper()
	report, err := f.Scan(t.Context(), SelectKeys([]byte(from), []byte(prefix)), f)
	if err != nil || report.ResumeKey != nil {
		t.Fatalf("scan stopped at %q: %v", report.ResumeKey, err)
	}
	return report
}

// checkCompleteReport verifies that a scan compared wantKeys keys, skipped
// nothing, and found exactly the given divergent keys.
func (f *scanFixture) checkCompleteReport(t *testing.T, report Report, wantKeys int, wantDivergent ...string) {
	t.Helper()
	if report.Keys != int64(wantKeys) || report.NumSkippedRanges != 0 || len(report.SkippedMembers) != 0 {
		t.Errorf("report = %+v, want %d keys and nothing skipped", report, wantKeys)
	}
	if !slices.Equal(f.divergentKeys, wantDivergent) || report.DivergentKeys != int64(len(wantDivergent)) {
		t.Errorf("got divergent keys %q (%d in the report), want %q",
			f.divergentKeys, report.DivergentKeys, wantDivergent)
	}
}

// setRevision sets the current revision of member i.
func (f *scanFixture) setRevision(i int, revision int64) {
	f.cluster.Members[i].Update(func(m *membertest.Member) { m.Revision = revision })
}

// compactAllMembers advances all members to revision 200 and compacts them at
// revision 150.
func (f *scanFixture) compactAllMembers() {
	for i, s := range f.stores {
		f.setRevision(i, 200)
		s.mu.Lock()
		s.compactedRevision = 150
		s.mu.Unlock()
	}
}

// waitForProbedRevision waits until a status probe of the member has returned
// the given revision.
func (f *scanFixture) waitForProbedRevision(t *testing.T, memberID quorum.MemberID, revision int64) {
	t.Helper()
	if !pollUntil(func() bool { return revisionOf(f.members.View().Member(memberID)) == revision }) {
		t.Fatalf("timed out waiting for member %d to report revision %d", memberID, revision)
	}
}

// restartAsync restarts m in the background, and returns a channel that is
// closed when m is running again.
func restartAsync(t *testing.T, m *membertest.Member) (done chan struct{}) {
	done = make(chan struct{})
	go func() {
		defer close(done)
		m.Restart(t)
	}()
	t.Cleanup(func() { <-done })
	return done
}

// newRecords returns one record for each distinct key, in ascending order. It
// sorts keys in place.
func newRecords(keys []string, valueSize int) []*mvccpb.KeyValue {
	slices.Sort(keys)
	var records []*mvccpb.KeyValue
	for _, key := range slices.Compact(keys) {
		records = append(records, &mvccpb.KeyValue{
			Key:            []byte(key),
			Value:          make([]byte, valueSize),
			CreateRevision: 5,
			ModRevision:    7,
			Version:        2,
		})
	}
	return records
}

// numberedKeys returns n keys, starting with "/k/00000".
func numberedKeys(n int) []string {
	var keys []string
	for i := range n {
		keys = append(keys, fmt.Sprintf("/k/%05d", i))
	}
	return keys
}
