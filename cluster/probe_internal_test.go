package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestSilence_RoundsAwayJitter(t *testing.T) {
	for _, tt := range []struct {
		name          string
		elapsed, want time.Duration
	}{
		{"a probe that ends slightly early counts in full", 990 * time.Millisecond, time.Second},
		{"a probe that fails at once is still silence", time.Millisecond, 1},
		{"a slow probe counts for longer", 1500 * time.Millisecond, 1500 * time.Millisecond},
	} {
		t.Run(tt.name, func(t *testing.T) {
			assert.Equal(t, silence{1, tt.want}, silence{}.extendedBy(tt.elapsed, time.Second))
		})
	}
}
