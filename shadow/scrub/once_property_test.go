package scrub

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// drawRandomKeys generates a key space with up to four prefixes. The keys under
// each prefix use one alphabet.
func drawRandomKeys(t *rapid.T) []string {
	prefixes := []string{"", "/", "/registry/pods/", "\x00", "\xff", "\xff\xff", "a", "/registry/"}
	alphabets := []string{"01", "0123456789", "0123456789abcdef", "az-/", "\x00\xff", "\xfe\xff", "\x00\x01a\x80\xff"}
	var keys []string
	for range rapid.IntRange(0, 4).Draw(t, "prefixes") {
		prefix := rapid.SampledFrom(prefixes).Draw(t, "prefix")
		alphabet := rapid.SampledFrom(alphabets).Draw(t, "alphabet")
		digits := rapid.SampledFrom([]byte(alphabet))
		for range rapid.IntRange(0, 60).Draw(t, "keys") {
			keys = append(keys, prefix+string(rapid.SliceOfN(digits, 1, 6).Draw(t, "key")))
		}
	}
	return keys
}

// injectRandomDivergences adds, modifies or deletes up to five keys, each on
// one member, and returns those keys in ascending order. records is the data
// that all members have initially.
func injectRandomDivergences(t *rapid.T, f *scanFixture, records []*mvccpb.KeyValue) []string {
	for _, s := range f.stores {
		s.mu.Lock()
		defer s.mu.Unlock()
	}
	isDivergent := map[string]bool{}
	for range rapid.IntRange(0, 5).Draw(t, "divergences") {
		s := f.stores[rapid.IntRange(0, 2).Draw(t, "member")]
		extraKey := rapid.StringMatching(`(/|a|0)[0-9a-f]{1,4}`).Draw(t, "extra key")
		if len(records) == 0 || rapid.Bool().Draw(t, "add key") {
			extra := &mvccpb.KeyValue{Key: []byte(extraKey), ModRevision: 9, CreateRevision: 9, Version: 1}
			i := s.searchKey(extra.Key)
			exists := i < len(s.kvs) && bytes.Equal(s.kvs[i].Key, extra.Key)
			if exists || isDivergent[extraKey] {
				continue
			}
			s.kvs = slices.Insert(s.kvs, i, extra)
			isDivergent[extraKey] = true
			continue
		}

		kv := records[rapid.IntRange(0, len(records)-1).Draw(t, "key")]
		if isDivergent[string(kv.Key)] {
			continue
		}
		isDivergent[string(kv.Key)] = true
		i := s.searchKey(kv.Key)
		changed := proto.Clone(kv).(*mvccpb.KeyValue)
		switch rapid.IntRange(0, 3).Draw(t, "fault") {
		case 0:
			changed.Value = append(changed.Value, 'x')
		case 1:
			changed.Lease++
		case 2:
			changed.ModRevision--
		case 3:
			s.kvs = slices.Delete(s.kvs, i, i+1)
			continue
		}
		s.kvs[i] = changed
	}
	return slices.Sorted(maps.Keys(isDivergent))
}

// injectRandomFaults may slow down one member, so that the others are a page
// ahead of it. It may also compact all members, or restart one, during a random
// read. The caller must call cleanup after the scan.
func (f *scanFixture) injectRandomFaults(rt *rapid.T, t *testing.T) (willRestart bool, cleanup func()) {
	slowMember := rapid.IntRange(-1, 2).Draw(rt, "slow member")
	restartedMember := rapid.IntRange(0, 2).Draw(rt, "restarted member")
	event := rapid.SampledFrom([]string{"", "", "compaction", "restart"}).Draw(rt, "event")
	eventAtRead := rapid.Int64Range(1, 40).Draw(rt, "event at read")
	restarts := make(chan chan struct{}, 1)
	var numReads atomic.Int64
	for i, s := range f.stores {
		// A compaction in the previous iteration advanced the revision. Wait for a
		// new probe, or the member would appear to be lagging.
		f.setRevision(i, 100)
		f.waitForProbedRevision(t, f.cluster.Members[i].ID, 100)

		// A read from the previous iteration may still be in progress.
		s.mu.Lock()
		s.beforeRead = func(*pb.RangeRequest) error {
			if numReads.Add(1) == eventAtRead {
				switch event {
				case "compaction":
					f.compactAllMembers()
				case "restart":
					restarts <- restartAsync(t, f.cluster.Members[restartedMember])
				}
			}
			if i == slowMember {
				<-time.After(200 * time.Microsecond)
			}
			return nil
		}
		s.mu.Unlock()
	}

	willRestart = event == "restart"
	return willRestart, func() {
		// The scan can end before the restart has been sent on the channel, so use
		// the read count to decide whether there is one.
		if willRestart && numReads.Load() >= eventAtRead {
			restartDone := <-restarts
			<-restartDone
			// A connection that was accepted just before the restart breaks too. Read
			// until that has been noticed, so that it does not affect the next scan.
			isReadable := func() bool {
				f.resetChecker()
				m := f.members.View().Members[restartedMember]
				r := kvcheck.Range{Key: minKey, Revision: 100}
				return m.Epoch() != 0 && f.checker.ReadPage(t.Context(), m, r, kvcheck.Options{}).Status == kvcheck.OK
			}
			if !pollUntil(isReadable) {
				rt.Fatal("timed out waiting for the restarted member to respond")
			}
		}
		f.resetChecker()
	}
}

// For random key spaces, page sizes, divergences and faults, a scan must report
// exactly the injected divergences and count each key once.
func TestScan_FindsExactlyTheInjectedDivergences(t *testing.T) {
	f := newScanFixture(t)
	rapid.Check(t, func(rt *rapid.T) {
		records := newRecords(drawRandomKeys(rt), rapid.IntRange(0, 200).Draw(rt, "value size"))
		f.resetStores(records)
		f.maxPageKeys = rapid.Int64Range(1, 40).Draw(rt, "page size")
		want := injectRandomDivergences(rt, f, records)
		willRestart, cleanup := f.injectRandomFaults(rt, t)
		defer cleanup()
		distinctKeys := map[string]bool{}
		for _, s := range f.stores {
			for _, kv := range s.kvs {
				distinctKeys[string(kv.Key)] = true
			}
		}

		report, err := f.Scan(t.Context(), allKeys, f)
		if willRestart && errors.Is(err, ErrSuspended) { // The restart interrupted a read.
			if slices.ContainsFunc(f.divergentKeys, func(key string) bool { return !slices.Contains(want, key) }) {
				rt.Errorf("found %q, want a subset of %q", f.divergentKeys, want)
			}
			return
		}
		if err != nil || report.ResumeKey != nil || report.NumSkippedRanges != 0 || len(report.SkippedMembers) != 0 {
			rt.Fatalf("got %+v, %v, want a complete scan", report, err)
		}
		if !slices.Equal(f.divergentKeys, want) || report.DivergentKeys != int64(len(want)) {
			rt.Errorf("found %q, want %q", f.divergentKeys, want)
		}
		if report.Keys != int64(len(distinctKeys)) {
			rt.Errorf("compared %d keys, want %d", report.Keys, len(distinctKeys))
		}
	})
}
