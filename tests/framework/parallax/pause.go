package parallax

import (
	"context"
	"errors"
	"fmt"
	"os"
)

// SetShadowPaused pauses or resumes Parallax's comparisons by creating
// or removing Options.PauseFile. It waits until the metrics reflect the change.
func (p *Process) SetShadowPaused(ctx context.Context, paused bool) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	if p.pauseFile == "" {
		return errors.New("cannot pause the shadow: Options.PauseFile is not set")
	}

	var wantGauge float64
	var err error
	if paused {
		wantGauge = 1
		err = os.WriteFile(p.pauseFile, nil, 0o600)
	} else {
		err = os.Remove(p.pauseFile)
	}
	if err != nil {
		return err
	}

	description := fmt.Sprintf("parallax_shadow_paused to be %v", wantGauge)
	return p.WaitMetrics(ctx, description, func(samples map[string]float64) bool {
		return Sum(samples, "parallax_shadow_paused") == wantGauge
	})
}
