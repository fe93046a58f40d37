package chaos

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// trackedResources lists the Parallax metrics that are checked for leaks.
var trackedResources = [...]struct {
	metric, title string
	divisor       float64 // converts the metric to the unit in the title
}{
	{"process_resident_memory_bytes", "resident memory in MiB", 1 << 20},
	{"go_memstats_heap_inuse_bytes", "heap in MiB", 1 << 20},
	{"go_goroutines", "goroutines", 1},
	{"process_open_fds", "open file descriptors", 1},
}

// A resourceSample is Parallax's resource usage at one point in time.
// The values are in the order of trackedResources.
type resourceSample [len(trackedResources)]float64

func newResourceSample(metrics map[string]float64) (sample resourceSample) {
	for i, resource := range trackedResources {
		sample[i] = metrics[resource.metric] / resource.divisor
	}
	return sample
}

const (
	// minLeakCheckDuration is the shortest run that is checked for resource
	// leaks. Shorter ones are not meaningful, because caches fill up during the
	// first minutes and the heap size fluctuates.
	minLeakCheckDuration = 10 * time.Minute

	// maxGrowthFraction is how much the median usage of a resource may grow
	// during a run. It allows for the fluctuation that the injected faults
	// cause.
	maxGrowthFraction = 0.10
)

// checkNoGrowth returns an error for each resource whose usage grew by more
// than maxGrowthFraction. It discards the first quarter of the samples as
// warm-up, and compares the medians of the first and the last third of the
// remainder. It logs both medians.
func checkNoGrowth(t *testing.T, samples []resourceSample) (err error) {
	samples = samples[len(samples)/4:]
	third := len(samples) / 3
	if third == 0 {
		return errors.New("too few resource samples to check for growth")
	}

	for i, resource := range trackedResources {
		early := medianUsage(samples[:third], i)
		late := medianUsage(samples[len(samples)-third:], i)
		t.Logf("%s: %.0f, at the end %.0f", resource.title, early, late)
		if late > early*(1+maxGrowthFraction) {
			err = errors.Join(err, fmt.Errorf("%s grew from %.0f to %.0f", resource.title, early, late))
		}
	}
	return err
}

// medianUsage returns the median value of trackedResources[resourceIndex] in
// samples.
func medianUsage(samples []resourceSample, resourceIndex int) float64 {
	var values []float64
	for _, sample := range samples {
		values = append(values, sample[resourceIndex])
	}
	slices.Sort(values)
	return values[len(values)/2]
}

// samplesWithMemoryGrowth returns n samples over which resident memory grows
// linearly by the given fraction. The other resources do not grow.
func samplesWithMemoryGrowth(n int, growth float64) []resourceSample {
	var samples []resourceSample
	for i := range n {
		samples = append(samples, newResourceSample(map[string]float64{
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
		err := checkNoGrowth(t, samplesWithMemoryGrowth(240, growth))
		if (err != nil) != wantErr {
			t.Errorf("growth of %v: got error %v, want error = %v", growth, err, wantErr)
		}
		if err != nil && strings.Contains(err.Error(), "\n") {
			t.Errorf("growth of %v: more than one resource was reported: %v", growth, err)
		}
	}
}
