package scrub

import (
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestStatus_IsInProgressUntilOneShotScanFinishes(t *testing.T) {
	f := newScanFixture(t)
	f.resetStores(newRecords(numberedKeys(10), 10))
	var once sync.Once
	verdicts := make(chan verify.Verdict, 1)
	f.stores[0].beforeRead = func(*pb.RangeRequest) error {
		once.Do(func() { verdicts <- f.Status().Verdict })
		return nil
	}
	f.mustScan(t, "", "")
	if got := <-verdicts; got != verify.Inconclusive {
		t.Errorf("verdict during the first read = %s, want %s", got, verify.Inconclusive)
	}
	if got := f.Status().Verdict; got != verify.Consistent {
		t.Errorf("verdict after the scan = %s, want %s", got, verify.Consistent)
	}
}
