package parallax

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/etcd-parallax/parallax/internal/report"
)

// Majority returns the part of the status that describes --wait-for-majority.
func (p *Process) Majority(ctx context.Context) (report.MajorityStatus, error) {
	body, err := p.adminGet(ctx, "/v1/status")
	if err != nil {
		return report.MajorityStatus{}, err
	}
	var r report.Report
	if err := json.Unmarshal(body, &r); err != nil {
		return report.MajorityStatus{}, fmt.Errorf("decoding the status: %w", err)
	}
	if r.Monitoring == nil || r.Monitoring.Clients == nil || r.Monitoring.Clients.Majority == nil {
		return report.MajorityStatus{}, errors.New("the status does not describe --wait-for-majority")
	}
	return *r.Monitoring.Clients.Majority, nil
}

// WaitProtected waits until the responses of all usable voters wait for a majority.
func (p *Process) WaitProtected(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*waitTimeout)
	defer cancel()
	return p.pollWhileRunning(ctx, "responses to be protected", func() error {
		status, err := p.Majority(ctx)
		if err == nil && status.State != report.MajorityActive {
			return fmt.Errorf("the state is %q", status.State)
		}
		return err
	})
}
