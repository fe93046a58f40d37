package scrub

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// checkDivergentKeys verifies that exactly the given keys were reported as
// divergent.
func (f *scanFixture) checkDivergentKeys(t *testing.T, want ...string) {
	t.Helper()
	if !slices.Equal(f.divergentKeys, want) {
		t.Errorf("divergent keys = %q, want %q", f.divergentKeys, want)
	}
}

func TestScan_EmptyStoreIsConsistent(t *testing.T) {
	f := newScanFixture(t)
	f.checkCompleteReport(t, f.mustScan(t, "", ""), 0)

	for i := range f.stores {
		f.setRevision(i, emptyStoreRevision)
		f.waitForProbedRevision(t, f.cluster.Members[i].ID, emptyStoreRevision)
	}
	f.checkCompleteReport(t, f.mustScan(t, "", ""), 0)
}

func TestScan_HonorsStartKeyAndPrefix(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords([]string{"/a", "/b/1", "/b/2", "/b/3", "/b/\xff\xff", "/c"}, 1))
	for _, key := range []string{"/a", "/b/1", "/b/3", "/c"} {
		f.stores[1].corruptValue(key)
	}
	f.checkCompleteReport(t, f.mustScan(t, "", "/b/"), 4, "/b/1", "/b/3")
	f.divergentKeys = nil
	f.checkCompleteReport(t, f.mustScan(t, "/b/2", "/b/"), 3, "/b/3")
	f.divergentKeys = nil
	f.checkCompleteReport(t, f.mustScan(t, "/b/2", ""), 4, "/b/3", "/c")
	f.divergentKeys = nil
	f.checkCompleteReport(t, f.mustScan(t, "/d", "/b/"), 0)
}

// Writes during a scan are not reported as divergence, whichever member applies
// them first.
func TestScan_IgnoresConcurrentWrites(t *testing.T) {
	const corruptKey = "/k/02900" // It is written at revision 200.
	f := newScanFixture(t)
	records := newRecords(numberedKeys(3000), 10)
	for i, kv := range records {
		// Only a third of the keys exist at the initial revision.
		kv.ModRevision = int64(i % 300)
	}
	f.resetStores(records)
	f.stores[1].corruptValue(corruptKey)
	for i, s := range f.stores {
		member := f.cluster.Members[i]
		s.beforeRead = func(*pb.RangeRequest) error {
			member.Update(func(m *membertest.Member) { m.Revision = min(300, m.Revision+int64(7*i+5)) })
			return nil
		}
	}
	// Members advance only when they are read, so do not wait for them to catch
	// up.
	f.memberTimeout = time.Millisecond

	report := f.mustScan(t, "", "")
	if report.NumSkippedRanges != 0 {
		t.Errorf("report = %+v, want no skipped ranges", report)
	}
	if len(f.divergentKeys) > 0 {
		f.checkDivergentKeys(t, corruptKey)
	}
}

func TestScan_ContinuesAfterMemberRestartsBetweenReads(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(6000), 10))
	f.stores[1].corruptValue("/k/05900")
	f.stores[1].beforeFirstReadOf("/k/01500", func() {
		// Hold the member's request slot, so that no read is in flight on it.
		m := f.members.View().Members[2]
		release, err := m.AcquireRequestSlot(t.Context())
		if err != nil {
			t.Error(err)
			return
		}
		defer release()
		oldEpoch := m.Epoch()
		<-restartAsync(t, f.cluster.Members[2])
		for deadline := time.Now().Add(readTimeout / 2); m.Epoch() == oldEpoch && time.Now().Before(deadline); {
			_ = m.Status(t.Context())
		}
	})
	f.checkCompleteReport(t, f.mustScan(t, "", ""), 6000, "/k/05900")
}

func TestScan_SkipsUnreachableMember(t *testing.T) {
	f := newScanFixture(t)
	f.memberTimeout = time.Millisecond
	f.resetStores(newRecords(numberedKeys(1000), 10))
	f.stores[0].corruptValue("/k/00900")
	f.cluster.Members[2].Stop()

	report := f.mustScan(t, "", "")
	if len(report.SkippedMembers) != 1 || report.SkippedMembers[0].ID != 3 {
		t.Errorf("skipped members = %+v, want only member 3", report.SkippedMembers)
	}
	f.checkDivergentKeys(t, "/k/00900")

	f.cluster.Members[1].Stop()
	if report, err := f.Scan(t.Context(), allKeys, f); err == nil || report.ResumeKey == nil {
		t.Errorf("with one member left: got %+v, %v, want an error and a resume key", report, err)
	}
}

// A member whose revision is stuck agrees with the others at the revisions that
// it has. It must still be reported, and must not hide a divergence in later
// writes on the other members.
func TestScan_ReportsStuckMemberAndComparesLaterWrites(t *testing.T) {
	f := newScanFixture(t)
	f.memberTimeout = 200 * time.Millisecond
	records := newRecords(numberedKeys(100), 10)
	records[60].ModRevision = 95
	f.resetStores(records)
	f.stores[0].corruptValue("/k/00050")
	f.stores[0].corruptValue("/k/00060")
	f.setRevision(1, 90)
	f.waitForProbedRevision(t, 2, 90)

	report := f.mustScan(t, "", "")
	skipped := report.SkippedMembers
	if len(skipped) != 1 || skipped[0].ID != 2 || skipped[0].Reason != kvcheck.FutureRevision.Reason() {
		t.Errorf("skipped members = %+v, want only member 2, for lagging", skipped)
	}
	if report.MinRevision != 90 {
		t.Errorf("MinRevision = %d, want 90", report.MinRevision)
	}
	f.checkDivergentKeys(t, "/k/00050", "/k/00060")
}

// A record that changes with every read is no evidence of divergence.
func TestScan_SkipsRangeThatChangesOnReread(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(100), 10))
	var numReads byte
	f.stores[2].beforeRead = func(*pb.RangeRequest) error {
		numReads++
		f.stores[2].modifyRecord("/k/00050", func(kv *mvccpb.KeyValue) { kv.Value = []byte{numReads} })
		return nil
	}

	report := f.mustScan(t, "", "")
	if report.Keys != 100 || report.NumSkippedRanges != 1 || report.SkippedRanges[0].Reason != kvcheck.ChangedOnReread {
		t.Errorf("report = %+v, want 100 keys and one range skipped as %s", report, kvcheck.ChangedOnReread)
	}
	f.checkDivergentKeys(t)
}

func TestScan_StopsWhenMemberDisconnectsDuringRead(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(5000), 10))
	f.stores[0].beforeFirstReadOf("/k/02000", func() { <-restartAsync(t, f.cluster.Members[0]) })
	if _, err := f.Scan(t.Context(), allKeys, f); !errors.Is(err, ErrSuspended) {
		t.Errorf("error = %v, want ErrSuspended", err)
	}
	for i, s := range f.stores[1:] {
		s.mu.Lock()
		if s.readCounts["/k/02000"]+s.readCounts["/k/04999"] > 0 {
			t.Errorf("member %d read the fatal page, or keys after it", i+2)
		}
		s.mu.Unlock()
	}
}

// The store has values and keys close to etcd's size limit, and more data than
// fits into one response.
func TestScan_HandlesLargeKeysAndValues(t *testing.T) {
	f := newScanFixture(t)
	records := newRecords(numberedKeys(300), 10)
	for i, kv := range records {
		switch {
		case i%50 == 7:
			kv.Value = bytes.Repeat([]byte{1}, 1<<20)
		case i > 291:
			kv.Value = bytes.Repeat([]byte{2}, 3<<19)
		}
	}
	for i := range 3 {
		key := slices.Concat([]byte("/large/"), bytes.Repeat([]byte{'x'}, 1<<20), []byte{byte('0' + i)})
		records = append(records, &mvccpb.KeyValue{Key: key, ModRevision: 3, CreateRevision: 3, Version: 1})
	}
	f.resetStores(records)
	f.stores[1].corruptValue("/k/00295")
	largeKey := string(records[len(records)-2].Key)
	f.stores[2].corruptValue(largeKey)

	f.checkCompleteReport(t, f.mustScan(t, "", ""), 303, "/k/00295", largeKey)
}

// All extra keys must be found, whether or not the member that has them is read
// first and so determines where the segments end.
func TestScan_FindsThousandsOfExtraKeysOnAnyMember(t *testing.T) {
	f := newScanFixture(t)
	for _, s := range f.stores {
		f.resetStores(newRecords(numberedKeys(100), 10))
		s.reset(newRecords(numberedKeys(6000), 10))
		f.checkCompleteReport(t, f.mustScan(t, "", ""), 6000, numberedKeys(6000)[100:]...)
	}
}

// If the key field of a record is corrupt while the member's index still has
// the original key, the original key is reported as divergent. The scan must
// finish whatever the corrupt key is.
func TestScan_ReportsRecordWithCorruptKey(t *testing.T) {
	const originalKey = "/k/00500"
	f := newScanFixture(t)
	corruptKeyOnThirdMember := func(key, corruptKey string) {
		f.cluster.Members[2].Update(func(m *membertest.Member) {
			m.RangeFunc = f.stores[2].serveWithCorruptKey(key, corruptKey)
		})
	}
	// The corrupt keys sort before the page, sort after it, and duplicate a key.
	for _, corruptKey := range []string{"/a", "/z", "/k/00501"} {
		f.resetStores(newRecords(numberedKeys(1000), 10))
		corruptKeyOnThirdMember(originalKey, corruptKey)
		f.checkCompleteReport(t, f.mustScan(t, "", "/k/"), 1000, originalKey)
	}

	// If the corrupt record exists on no other member, the responses differ only
	// in an ambiguous key. Its range is then skipped.
	f.resetStores(newRecords(numberedKeys(1000), 10))
	f.stores[2].reset(newRecords(append(numberedKeys(1000), "/k/00500-extra"), 10))
	corruptKeyOnThirdMember("/k/00500-extra", "/z")
	report := f.mustScan(t, "", "/k/")
	if report.NumSkippedRanges != 1 || report.SkippedRanges[0].Reason != kvcheck.InvalidResponse.Reason() {
		t.Errorf("report = %+v, want one range skipped because of an invalid response", report)
	}
	f.checkDivergentKeys(t)
}

// A value that is too large to read is listed as skipped, but its revisions and
// all other keys are still compared.
func TestScan_SkipsOnlyOversizedValues(t *testing.T) {
	f := newScanFixture(t)
	records := newRecords(numberedKeys(2000), 10)
	valueSizes := map[int]int{
		300:  cluster.MaxResponseBytes - 1000,
		301:  cluster.MaxResponseBytes,
		900:  9_000_000,
		1998: 10_000_000,
	}
	for i, size := range valueSizes {
		records[i].Value = make([]byte, size)
	}
	f.resetStores(records)
	f.stores[1].corruptValue("/k/00302")
	f.stores[2].modifyRecord("/k/00900", func(kv *mvccpb.KeyValue) { kv.ModRevision++ })
	f.stores[2].corruptValue("/k/01997")
	// The first member is missing an oversized key and the key after it.
	f.stores[0].reset(records[:1998])

	report := f.mustScan(t, "", "")
	if report.Keys != 2000 || len(report.SkippedMembers) != 0 {
		t.Errorf("got %d keys and skipped members %v, want 2000 and none", report.Keys, report.SkippedMembers)
	}
	f.checkDivergentKeys(t, "/k/00302", "/k/00900", "/k/01997", "/k/01998", "/k/01999")
	var skipped []string
	for _, r := range report.SkippedRanges {
		skipped = append(skipped, string(r.From)+" "+string(r.Reason))
	}
	if want := []string{"/k/00301 resource_exhausted"}; !slices.Equal(skipped, want) {
		t.Errorf("skipped ranges = %q, want %q", skipped, want)
	}

	// It takes at most six requests to shrink the limit to one key.
	const requestsPerValue = 6
	maxBytes := int64(len(valueSizes) * len(f.stores) * requestsPerValue * cluster.MaxResponseBytes)
	if report.Bytes > maxBytes {
		t.Errorf("read %d MiB, want at most %d MiB", report.Bytes>>20, maxBytes>>20)
	}
}

// newFixtureWithLaggingMember returns a fixture in which the second member has
// not applied the write of "/k/00060", and the other two differ on that key.
func newFixtureWithLaggingMember(t *testing.T) *scanFixture {
	f := newScanFixture(t)
	records := newRecords(numberedKeys(100), 10)
	records[60].ModRevision = 95
	f.resetStores(records)
	f.stores[0].corruptValue("/k/00060")
	f.setRevision(1, 90)
	f.waitForProbedRevision(t, 2, 90)
	return f
}

// The first pass uses the lagging member's old revision. The later write must
// still be compared if that member catches up during the scan.
func TestScan_RescansAfterLaggingMemberCatchesUp(t *testing.T) {
	f := newFixtureWithLaggingMember(t)
	f.stores[1].beforeFirstReadOf("/k/00099", func() { f.setRevision(1, 100) })
	f.checkCompleteReport(t, f.mustScan(t, "", ""), 100, "/k/00060")
}

func TestScan_ReportsLaggingMemberWhenContextExpires(t *testing.T) {
	f := newFixtureWithLaggingMember(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if report, err := f.Scan(ctx, allKeys, f); err == nil && !report.HasLaggingMember() {
		t.Errorf("report = %+v, want an error or a lagging member", report)
	}
}

// A member that returns invalid responses must be listed as skipped, even if
// the other members diverge in the same range.
func TestScan_SkipsMemberWithInvalidResponses(t *testing.T) {
	f := newScanFixture(t)
	f.memberTimeout = 20 * time.Millisecond
	f.resetStores(newRecords(numberedKeys(20), 10))
	f.stores[0].corruptValue("/k/00005")
	f.cluster.Members[2].Update(func(m *membertest.Member) {
		m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
			return &pb.RangeResponse{Count: 5}, nil
		}
	})

	skipped := f.mustScan(t, "", "").SkippedMembers
	if len(skipped) != 1 || skipped[0].Reason != kvcheck.InvalidResponse.Reason() {
		t.Errorf("skipped members = %+v, want one member with invalid responses", skipped)
	}
	f.checkDivergentKeys(t, "/k/00005")
}

// A member that once reports the latest revision as compacted must be read
// again, even if no write ever creates a newer revision.
func TestScan_RetriesAfterSpuriousCompactionError(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(20), 10))
	f.stores[0].corruptValue("/k/00005")
	var hasFailed atomic.Bool
	f.stores[2].beforeRead = func(*pb.RangeRequest) error {
		if hasFailed.CompareAndSwap(false, true) {
			return membertest.ErrCompacted
		}
		return nil
	}
	f.checkCompleteReport(t, f.mustScan(t, "", ""), 20, "/k/00005")
}

// A divergence between two members must be reported even if the scan is
// canceled while it is retrying the third member.
func TestScan_ReportsPendingDivergenceWhenCanceled(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(20), 10))
	f.stores[0].corruptValue("/k/00005")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	f.stores[2].beforeRead = func(*pb.RangeRequest) error { return errors.New("injected read error") }
	// The key is read once for its hash, then in two rounds and at the latest
	// revision, and then again for each retry. Cancel during the retries.
	var numReads atomic.Int64
	f.stores[1].beforeRead = func(req *pb.RangeRequest) error {
		if requestContainsKey(req, "/k/00005") && numReads.Add(1) > 8 {
			cancel()
		}
		return nil
	}

	if _, err := f.Scan(ctx, allKeys, f); err == nil {
		t.Error("Scan succeeded, want it to be canceled")
	}
	f.checkDivergentKeys(t, "/k/00005")
}

// Each page is reported once and in key order, even if some reads fail.
func TestScanAllPages_KeepsKeyOrder(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(append(numberedKeys(3000), "\xffz"), 10))
	var numReads atomic.Int64
	for _, s := range f.stores {
		s.beforeRead = func(*pb.RangeRequest) error {
			if numReads.Add(1)%11 == 1 {
				return errors.New("injected read error")
			}
			return nil
		}
	}

	report, err := f.ScanAllPages(t.Context(), allKeys, f)
	if err != nil || report.ResumeKey != nil {
		t.Fatalf("scan stopped at %q: %v", report.ResumeKey, err)
	}
	f.checkCompleteReport(t, report, 3001)
	wantStart := minKey
	for _, page := range f.pageResults {
		if !bytes.Equal(page.Range.Key, wantStart) {
			t.Errorf("page starts at %q, want %q", page.Range.Key, wantStart)
		}
		wantStart = page.Range.ExclusiveEnd()
	}
}

// A rate-limited scan reads one of three members at a time, so that it never
// loads a quorum. An unlimited scan, as with "parallax check --rate 0", reads
// members concurrently.
func TestScan_ReadsMembersConcurrentlyOnlyWithoutRateLimit(t *testing.T) {
	for name, tc := range map[string]struct {
		bytesPerSecond int64
		wantConcurrent bool
	}{
		"rate limited": {100 << 20, false},
		"unlimited":    {0, true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newScanFixture(t)
			f.checker = NewChecker(tc.bytesPerSecond, f.checker.Breaker)
			var keys []string
			for i := range 1000 {
				keys = append(keys, fmt.Sprintf("/k/%04d", i))
			}
			f.resetStores(newRecords(keys, 10))
			var inFlight atomic.Int32
			var wasConcurrent atomic.Bool
			for _, s := range f.stores {
				s.beforeRead = func(*pb.RangeRequest) error {
					if inFlight.Add(1) > 1 {
						wasConcurrent.Store(true)
					}
					// Make the read last long enough to overlap with others.
					<-time.After(5 * time.Millisecond)
					inFlight.Add(-1)
					return nil
				}
			}

			report := f.mustScan(t, "", "")
			if report.Keys != 1000 || wasConcurrent.Load() != tc.wantConcurrent {
				t.Errorf("got %d keys and concurrent reads = %v, want 1000 and %v",
					report.Keys, wasConcurrent.Load(), tc.wantConcurrent)
			}
		})
	}
}
