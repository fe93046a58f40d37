//go:build !race

// With the race detector, a sync.Pool deliberately drops a quarter of its items,
// so calls do allocate. "make test" runs this test, and "make test-race" does not.

package guarantee

import "testing"

func TestKVCall_DoesNotAllocate(t *testing.T) {
	for name, run := range kvCallWorkloads() {
		// The average is rounded down, which tolerates a sync.Pool that drops an
		// occasional item.
		if allocs := testing.AllocsPerRun(1000, run); allocs != 0 {
			t.Errorf("%s: %v allocations per call", name, allocs)
		}
	}
}
