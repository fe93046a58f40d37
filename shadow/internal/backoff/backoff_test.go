package backoff

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestState_Record(t *testing.T) {
	const fast, slow = SlowThreshold - 1, SlowThreshold
	var s State
	now := time.Unix(0, 0)
	for _, step := range []struct {
		name                       string
		latency                    time.Duration
		succeeded                  bool
		wantDelay, wantSlowLatency time.Duration
	}{
		{"first slow success", slow, true, time.Second, slow},
		{"slow failure doubles the delay", 3 * slow, false, 2 * time.Second, 3 * slow},
		{"fast failure", fast, false, 0, 0},
		{"fast failure did not reset the delay", slow, true, 4 * time.Second, slow},
		{"delay is limited", slow, true, 5 * time.Second, slow},
		{"fast success", fast, true, 0, 0},
		{"fast success reset the delay", slow, false, time.Second, slow},
	} {
		s.Record(now, step.latency, step.succeeded, 5*time.Second)
		end := now.Add(step.wantDelay)
		delay := s.until.Sub(now)
		assert.False(t, s.IsActive(end), "%s: backoff = %v, want %v", step.name, delay, step.wantDelay)
		if step.wantDelay > 0 {
			assert.True(t, s.IsActive(end.Add(-1)), "%s: backoff = %v, want %v", step.name, delay, step.wantDelay)
		}
		if got := s.SlowLatency(); got != step.wantSlowLatency {
			t.Errorf("%s: SlowLatency() = %v, want %v", step.name, got, step.wantSlowLatency)
		}
		now = end
	}
}
