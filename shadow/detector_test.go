package shadow

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestDetector_ReportsDivergentKeyOnce(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	f.setRecord(2, recordWithDifferentValue())
	for range 5 {
		f.Sampler().Observe(f.putCall())
	}
	f.waitAndCountChecks(5, sampler.TriggerWrite, verify.Divergent, "")

	f.checkOnlyDivergentKey("a", "C")
	if got := f.divergentKeys()[0].Category; got != incident.DifferentKeys {
		t.Fatalf("category = %q, want %q", got, incident.DifferentKeys)
	}
}

func TestDetector_ContinuesSampledChecksAfterBrokenRead(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	crashing := f.cluster.Members[2]
	crashing.Update(func(m *membertest.Member) {
		m.RangeFunc = func(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
			go m.Stop()
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
	f.Sampler().Observe(f.putCall())
	// Let the check complete, so that all of its reads have been counted.
	f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Inconclusive, "")
	if read, ok := f.breaker.LastBrokenRead(); !ok || read.Member.ID != crashing.ID {
		t.Fatalf("LastBrokenRead() = %+v, %v, want a read on the third member", read, ok)
	}

	f.setRecord(1, recordWithDifferentValue())
	f.Sampler().Observe(f.putCall())
	f.waitForDivergence()
}

// panickingMetrics is a kvcheck.Metrics that panics after each request.
type panickingMetrics struct{ kvcheck.Metrics }

func (panickingMetrics) ObserveRequest(quorum.MemberID, kvcheck.ReadStatus) {
	panic("injected panic while processing a response")
}

func TestDetector_RecoversFromPanics(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	f.guard.RunWithRecover(func() { panic("injected panic while processing a call") })

	// This panics once for each of the three members.
	f.sampled.checker.Metrics = panickingMetrics{f.metrics}
	f.sampled.checker.CurrentRevisions(t.Context(), f.members.View().Members, false)
	f.sampled.checker.Metrics = f.metrics
	if got := f.numDropped(sampler.DropPanic); got != 4 {
		t.Errorf("counted %v panics, want 4", got)
	}

	f.Sampler().Observe(f.putCall())
	f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Consistent, "")
}

func TestDetector_ReadsNothingWhilePaused(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	f.SetPaused(true)
	if f.Sampler().RequestCaptureLimit(pb.KV_Put_FullMethodName) != 0 {
		t.Error("calls are captured while the detector is paused")
	}
	f.Sampler().Observe(f.putCall())
	f.waitFor("the task to be dropped", func() bool { return f.numDropped(sampler.DropPaused) == 1 })
	if f.numReads(0)+f.numReads(1)+f.numReads(2) != 0 {
		t.Error("members were read while the detector is paused")
	}

	f.SetPaused(false)
	f.Sampler().Observe(f.putCall())
	f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Consistent, "")
}

// A triggerRecorder is a revisionMonitor that reports each call to Trigger on a
// channel.
type triggerRecorder struct {
	revisionMonitor
	triggered chan<- struct{}
}

func (r triggerRecorder) Trigger() { r.triggered <- struct{}{} }

// Comparing keys cannot show whether a lagging member is stuck, or whether a
// rejected write has skewed the revisions. The revision check has to decide.
func TestDetector_TriggersMonitorOnLagOrRejectedWrite(t *testing.T) {
	for name, tc := range map[string]struct {
		newCall         func(f *detectorFixture) sampler.Call
		isMemberLagging bool
	}{
		"lagging member": {(*detectorFixture).putCall, true},
		"rejected write": {func(f *detectorFixture) sampler.Call { return f.rejectedTxnCall(putOp("a")) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			triggered := make(chan struct{}, 100)
			f := newDetectorFixture(t, func(d *Detector) { d.sampled.monitor = triggerRecorder{d.monitor, triggered} })
			f.setRecordOnAll(defaultRecord())
			if tc.isMemberLagging {
				f.cluster.Members[2].Update(func(m *membertest.Member) { m.ReadErr = membertest.ErrFutureRev })
			}
			f.Sampler().Observe(tc.newCall(f))
			<-triggered
		})
	}
}
