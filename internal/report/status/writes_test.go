package status

import (
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

func TestWriteText_StatesShareOfVerifiedWrites(t *testing.T) {
	for _, tt := range []struct {
		mode               report.ServeMode
		verified, observed int64
		want               string
	}{
		{report.ModeObserver, 0, 0, "this instance is not a proxy"},
		{report.ModeProxy, 0, 0, "No gRPC writes were observed in the last 5 minutes."},
		{report.ModeProxy, 0, 7, ": 0% (0 of 7)."},
		{report.ModeProxy, 1, 5000, ": less than 0.1% (1 of 5000)."},
		{report.ModeProxy, 99999, 100000, ": 99.9% (99999 of 100000)."},
		{report.ModeProxy, 7, 7, ": 100% (7 of 7)."},
	} {
		f := newFixture()
		f.Mode = tt.mode
		f.Detector.RecentWrites = sampler.RecentWrites{
			Window: 5 * time.Minute, Observed: tt.observed, Verified: tt.verified,
		}
		r := f.complete(t)
		w := r.Monitoring.RecentWrites
		if w.Observed != tt.observed || w.Verified != tt.verified || w.WindowSeconds != 300 {
			t.Errorf("RecentWrites = %+v, want %d of %d in 300 seconds", w, tt.verified, tt.observed)
		}
		var text strings.Builder
		if err := WriteText(&text, r, false, false); err != nil || !strings.Contains(text.String(), tt.want) {
			t.Errorf("WriteText returned %v and wrote %q, want it to contain %q", err, text.String(), tt.want)
		}
	}
}
