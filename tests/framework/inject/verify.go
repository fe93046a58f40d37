package inject

import (
	"context"
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// A Detection records that Parallax reported an expected finding.
type Detection struct {
	ExpectedFinding

	// NumKeys is the number of divergent keys that Parallax had to report.
	NumKeys int

	// AttributedTo is the member that Parallax reported as divergent. It is
	// empty if Parallax did not attribute the divergence to a member.
	AttributedTo string

	// DetectedAt is when the report was observed. If there are several keys, it
	// is the time of the last one.
	DetectedAt time.Time
}

// WaitForDetection waits until Parallax reports the expected finding for
// member.
//
// If KeyPrefix is set, it first reads the members directly to find the
// divergent keys, and then waits until Parallax has reported each of them.
// Otherwise it waits for a finding in the expected category.
func (f ExpectedFinding) WaitForDetection(
	ctx context.Context, p *parallax.Process, c *cluster.Cluster, member string,
) (Detection, error) {
	var keys []string
	if f.KeyPrefix != "" {
		var err error
		keys, err = waitForDivergentKeys(ctx, c, f.KeyPrefix, member)
		if err != nil {
			return Detection{}, fmt.Errorf("the member did not diverge as intended: %w", err)
		}
	}
	detection := Detection{ExpectedFinding: f, NumKeys: len(keys), AttributedTo: member}

	if len(keys) == 0 {
		record, err := p.WaitRecord(ctx, func(r parallax.Record) bool { return f.matches(r.Decode(), "", member) })
		if err != nil {
			return detection, f.notDetectedError(p, "", member, err)
		}
		detection.AttributedTo = record.Decode().DivergentMemberNames()
		detection.DetectedAt = record.ReceivedAt
		return detection, nil
	}

	for _, key := range keys {
		reported, observedAt, err := p.WaitDivergentKey(ctx, key)
		if err != nil {
			return detection, f.notDetectedError(p, key, member, err)
		}
		if !f.matches(reported, key, member) {
			return detection, fmt.Errorf("incorrect report: got %+v, want %s", reported, f.describe(key, member))
		}
		if observedAt.After(detection.DetectedAt) {
			detection.DetectedAt = observedAt
		}
	}
	return detection, nil
}

// notDetectedError wraps err with the expected finding and the last record that
// Parallax logged.
func (f ExpectedFinding) notDetectedError(p *parallax.Process, key, member string, err error) error {
	lastRecord := "none"
	if records := p.Records(); len(records) > 0 {
		lastRecord = string(records[len(records)-1].Raw)
	}
	return fmt.Errorf("not detected: %s: %w; last record: %s", f.describe(key, member), err, lastRecord)
}

// CheckNoFalseReports returns an error if Parallax has reported a member,
// category or key that the fault did not affect, or has closed the incident.
//
// member is the name of the divergent member. If no fault has been injected
// yet, pass "", which makes every record an error.
func (e Expectations) CheckNoFalseReports(p *parallax.Process, member string) error {
	for _, record := range p.Records() {
		if reason := e.unexpectedReason(record.Decode(), member); reason != "" {
			return fmt.Errorf("incorrect report: %s: %s", reason, record.Raw)
		}
	}
	return nil
}

// waitForDivergentKeys reads all members directly until at least one key under
// prefix differs, and returns the divergent keys. It is an error if a key
// differs on any member other than the given one.
//
// Members are compared at their lowest revision. If the member skipped a write,
// the difference therefore shows only after clients have written more.
func waitForDivergentKeys(ctx context.Context, c *cluster.Cluster, prefix, member string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()

	var truth GroundTruth
	err := wait.Until(ctx, "a divergent key under "+prefix, func() (err error) {
		truth, err = ReadGroundTruth(ctx, c, prefix)
		if err == nil && len(truth.DivergentMemberByKey) == 0 {
			err = fmt.Errorf("all keys are equal at revision %d; member revisions: %v",
				truth.MinRevision, truth.Revisions)
		}
		return err
	})
	for key, divergentMember := range truth.DivergentMemberByKey {
		if divergentMember != member {
			return nil, fmt.Errorf("key %s differs on member %q, want %s", key, divergentMember, member)
		}
	}
	return truth.DivergentKeys(), err
}
