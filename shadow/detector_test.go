package shadow

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

func TestDetector_ReportsDivergentKeyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.setRecordOnAll(defaultRecord())
		f.setRecord(2, recordWithDifferentValue())
		for range 2 {
			f.observe(f.putCall())
		}
		f.waitAndCountChecks(2, sampler.TriggerWrite, divergence.Divergent, "")

		f.checkOnlyDivergentKey("a")
		if got := f.events.ofType(incident.Found); len(got) != 1 || got[0].Finding.Kind != divergence.ChangedKey {
			t.Errorf("got events %+v, want one for a changed key", got)
		}
	})
}

func TestDetector_ContinuesSampledChecksAfterBrokenRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.setRecordOnAll(defaultRecord())
		crashing := f.cluster.Members[2]
		crashing.Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
				go m.Stop()
				<-ctx.Done()
				return nil, ctx.Err()
			}
		})
		f.observe(f.putCall())
		// Let the comparison complete, so that all of its reads have been counted.
		f.waitAndCountChecks(1, sampler.TriggerWrite, divergence.Inconclusive, "")
		if read, ok := f.breaker.LastBrokenRead(); !ok || read.Member.ID != crashing.ID {
			t.Fatalf("LastBrokenRead() = %+v, %v, want a read on the third member", read, ok)
		}

		f.setRecord(1, recordWithDifferentValue())
		f.observe(f.putCall())
		f.waitForDivergence()
	})
}

// panicOnce returns a function that panics when it is first called.
func panicOnce() func() {
	var once sync.Once
	return func() { once.Do(func() { panic("injected by the test") }) }
}

// A logChannel receives each line of a log, unless it is full.
type logChannel chan string

func (c logChannel) Write(line []byte) (int, error) {
	select {
	case c <- string(line):
	default:
	}
	return len(line), nil
}

// In each case, one component finds the divergence first, and panics when it
// opens the incident. It must then run again.
func TestDetector_LogsPanicAndRestartsComponent(t *testing.T) {
	for _, tc := range []struct {
		component    string
		scanInterval time.Duration
		// metric counts the work that the component has completed.
		metric string
		labels []string
	}{
		{"sampler", 0, "parallax_shadow_comparisons_total", nil},
		{"scan", time.Hour, "parallax_scan_passes_total", nil},
		{"monitor", 0, "parallax_member_requests_total", []string{"monitor"}},
	} {
		t.Run(tc.component, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := &detectorFixture{t: t, cluster: etcdtest.Start(t, 3, 10)}
				for i, m := range f.cluster.Members {
					m.Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 20, 20 })
					f.setKeys(i)
				}
				if tc.component == "sampler" { // NOSPACE keeps the scan from finding the key first.
					f.cluster.Members[0].Update(func(m *etcdtest.Member) {
						m.StatusErrors = []string{"memberID:1 alarm:NOSPACE "}
					})
				}
				if tc.component == "monitor" {
					f.cluster.Members[2].Update(func(m *etcdtest.Member) { m.Revision++ })
				} else {
					f.setKeys(2, "a")
				}
				logs, inject := make(logChannel, 100), panicOnce()
				f.Detector, f.registry = runAllComponents(t, f.cluster, tc.scanInterval, func(cfg *Config) {
					cfg.Logger = slog.New(slog.NewTextHandler(logs, nil))
					cfg.OnEvent = func(incident.Event) { inject() }
				})
				f.waitForMemberCount(3)
				sample := func() {
					if tc.component == "sampler" {
						f.waitFor("the alarm", func() bool { return len(f.Alarms()) > 0 })
						f.observe(f.putCall())
					}
				}

				sample()
				f.waitFor("the panic to be logged", func() bool {
					return len(logs) > 0 && strings.Contains(<-logs, "recovered from a panic")
				})
				before := sumMetric(t, f.registry, tc.metric, tc.labels...)
				sample()
				f.waitFor("more work", func() bool {
					return sumMetric(t, f.registry, tc.metric, tc.labels...) > before
				})
				if got := f.numDropped("panic"); got != 1 {
					t.Errorf("counted %v panics, want 1", got)
				}
			})
		})
	}
}

func TestDetector_ReadsNothingWhilePaused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.setRecordOnAll(defaultRecord())
		inFlight := f.startCall(inspect.Call{Method: pb.KV_Put_FullMethodName})
		f.SetPaused(true)
		if f.Sampler().StartCall(pb.KV_Put_FullMethodName) != nil {
			t.Error("calls are captured while the detector is paused")
		}
		f.putCall().showTo(inFlight)
		f.waitFor("the task to be dropped", func() bool { return f.numDropped("paused") == 1 })
		if f.numReads(0)+f.numReads(1)+f.numReads(2) != 0 {
			t.Error("members were read while the detector is paused")
		}

		f.SetPaused(false)
		f.observe(f.putCall())
		f.waitAndCountChecks(1, sampler.TriggerWrite, divergence.Consistent, "")
	})
}

func TestDetector_AllComparersReportMismatchesAndObeyPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureWithRareProbes(t)
		f.dropKeysOnThirdMember()
		members, key := f.members.View().Members, compare.Range{Key: []byte("a"), Revision: 7}
		for name, c := range map[string]*compare.Comparer{
			"sample": f.sampleComparer, "scan": f.scanComparer,
			"durability": f.durabilityComparer, "dispute": f.disputeComparer,
		} {
			before := time.Now()
			time.Sleep(time.Millisecond)
			f.SetPaused(false)
			c.Compare(t.Context(), members, key, compare.Options{})
			assert.True(t, f.incident.RescanAfter().After(before), name)
			f.SetPaused(true)
			assert.Equal(t, compare.Paused, c.ReadPage(t.Context(), members[0], key, compare.Options{}).Status, name)
		}
	})
}
