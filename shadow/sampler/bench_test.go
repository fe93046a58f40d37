package sampler

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
)

// BenchmarkShouldCapture measures the sampling decision, which the proxy waits
// for on every call and on every watch response. Nearly all calls exceed the
// capture rate here, as they do on a busy cluster.
func BenchmarkShouldCapture(b *testing.B) {
	for _, tc := range []struct {
		name    string
		trigger Trigger
		rates   Rates
	}{
		{"read", TriggerRead, Rates{ReadsPerSecond: 50, BytesPerSecond: 2 << 20}},
		{"write", TriggerWrite, Rates{ReadsPerSecond: 50, BytesPerSecond: 2 << 20}},
		{"watch", TriggerWatch, Rates{ReadsPerSecond: 50, BytesPerSecond: 2 << 20}},
		{"disabled", TriggerWrite, Rates{}},
	} {
		b.Run(tc.name, func(b *testing.B) {
			s := New(Config{Metrics: NewMetrics(prometheus.NewRegistry()), Rates: tc.rates})
			b.ReportAllocs()
			b.RunParallel(func(pb *testing.PB) {
				stream := s.NewWatchStreamSampler()
				for pb.Next() {
					if tc.trigger == TriggerWatch {
						stream.ShouldCapture()
					} else {
						s.shouldCapture(tc.trigger)
					}
				}
			})
		})
	}
}
