package main

import (
	"strings"
	"testing"
	"time"
)

// samplesWithMemoryGrowth returns n samples over which resident memory grows
// linearly by the given fraction. The other resources do not grow.
func samplesWithMemoryGrowth(n int, growth float64) []resourceSample {
	var samples []resourceSample
	for i := range n {
		samples = append(samples, newResourceSample(time.Duration(i)*10*time.Second, map[string]float64{
			"process_resident_memory_bytes": 100e6 * (1 + growth*float64(i)/float64(n)),
			"go_memstats_heap_inuse_bytes":  50e6,
			"go_goroutines":                 90 + float64(i%7),
			"process_open_fds":              30,
		}))
	}
	return samples
}

func TestCheckNoGrowth_ReportsOnlySignificantGrowth(t *testing.T) {
	for growth, wantErr := range map[float64]bool{0: false, 0.05: false, 0.5: true} {
		err := checkNoGrowth(samplesWithMemoryGrowth(240, growth))
		if (err != nil) != wantErr {
			t.Errorf("growth of %v: got error %v, want error = %v", growth, err, wantErr)
		}
		if err != nil && strings.Contains(err.Error(), "\n") {
			t.Errorf("growth of %v: more than one resource was reported: %v", growth, err)
		}
	}
}
