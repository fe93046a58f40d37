package shadow

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/scan"
)

// newScanner sets d.scanComparer and returns a scanner that uses it. d.incident and d.monitor must
// already be set.
func (d *Detector) newScanner(cfg Config) *scan.Scanner {
	d.scanComparer = scan.NewComparer(cfg.Limits.ScanBytesPerSecond, d.breaker)
	d.scanComparer.Guard, d.scanComparer.Pause = d.guard, d.pause
	d.scanComparer.OnMismatch = d.incident.RecordMismatch
	return scan.New(scan.Config{
		Pass: scan.Pass{
			Members:          d.members,
			Comparer:         d.scanComparer,
			HasRevisionSkew:  d.incident.HasRevisionSkew,
			RevisionsAtIndex: d.monitor.RevisionsAtIndex,
			OnPage: func(page compare.Result, requestedAt time.Time) {
				d.incident.RecordResult(page, requestedAt)
				d.onVerified(page, requestedAt)
				if d.majority != nil {
					d.majority.RememberPage(page, requestedAt)
				}
				if page.Verdict == divergence.Divergent {
					d.numComparedKeys.Add(int64(page.NumKeys()))
				}
			},
		},
		OnPass: func(startedAt time.Time, isComplete bool) {
			if d.majority != nil {
				d.majority.EndScan(startedAt, isComplete)
			}
		},
		Incident:   d.incident,
		BlockedBy:  d.blockingAlarm,
		Interval:   cfg.ScanInterval,
		Registerer: cfg.Registerer,
	})
}

// scanAfterWatches runs the scanner once the watches have had a moment to start. A pass reads at the revision of its
// start, and its checksums confirm reads only if the watches have delivered every change since.
func (d *Detector) scanAfterWatches(ctx context.Context) {
	select {
	case <-ctx.Done():
	case <-d.members.Ready():
	}
	waitCtx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	d.majority.AwaitStartup(waitCtx)
	d.scanner.Run(ctx)
}

// onAlarm starts a scan after a CORRUPT alarm, because the operator needs to know
// which keys differ before disarming it.
func (d *Detector) onAlarm(alarmType string) {
	if alarmType == "CORRUPT" {
		d.scanner.Trigger()
	}
}

// blockingAlarm returns [compare.NoSpaceAlarm] during a NOSPACE alarm, and "" otherwise. The scan
// waits out that alarm because the operator has to defragment the members, and a member does not
// serve reads while it is being defragmented.
func (d *Detector) blockingAlarm() compare.Reason {
	if d.monitor.Alarms()["NOSPACE"] != nil {
		return compare.NoSpaceAlarm
	}
	return ""
}
