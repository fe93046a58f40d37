package status

import (
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

// recentWrites converts the sampler's counts for display.
func recentWrites(mode report.ServeMode, c sampler.RecentWrites) *report.WriteVerificationCounts {
	writes := &report.WriteVerificationCounts{
		WindowSeconds: int64(c.Window / time.Second),
		Observed:      c.Observed,
		Verified:      c.Verified,
	}
	minutes := int64(c.Window / time.Minute)
	switch {
	case mode != report.ModeProxy:
		writes.VerificationSummary = "Writes are not observed, because this instance is not a proxy."
	case c.Observed == 0:
		writes.VerificationSummary = fmt.Sprintf("No gRPC writes were observed in the last %d minutes.", minutes)
	default:
		writes.VerificationSummary = fmt.Sprintf("Writes verified in the last %d minutes: %s (%d of %d).",
			minutes, formatPercentage(c.Verified, c.Observed), c.Verified, c.Observed)
	}
	return writes
}

// formatPercentage formats n as a percentage of total, which must be positive.
// It rounds down to a tenth of a percent, and returns "100%" only for all and
// "0%" only for none.
func formatPercentage(n, total int64) string {
	perMille := 1000 * n / total
	if perMille == 0 && n > 0 {
		return "less than 0.1%"
	}
	return fmt.Sprintf("%g%%", float64(perMille)/10)
}
