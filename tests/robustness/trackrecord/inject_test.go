package trackrecord

import (
	"context"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// reproduceByInjection returns a function that runs an injection scenario twice
// on the same cluster. The first run omits the database edit and serves as the
// control.
func reproduceByInjection(scenario inject.Scenario) func(context.Context, *trial) error {
	return func(ctx context.Context, t *trial) error {
		m := t.chosenMember()
		t.startProxy()
		if err := t.startTraffic(ctx, scenario.Prefix); err != nil {
			return err
		}

		if err := t.injectScenario(ctx, scenario, m, false); err != nil {
			return err
		}
		if err := t.verifyNoDivergence(ctx); err != nil {
			return err
		}

		if err := t.injectScenario(ctx, scenario, m, true); err != nil {
			return err
		}
		return t.verifyReports(ctx)
	}
}

// injectScenario stops the background traffic, runs the scenario on m, and
// restarts the traffic. If edit is false, the member's database is left
// unchanged.
func (t *trial) injectScenario(ctx context.Context, scenario inject.Scenario, m *cluster.Member, edit bool) error {
	t.stopTraffic()
	if err := scenario.Inject(ctx, t.Cluster, m, edit); err != nil {
		return err
	}
	if err := t.WaitMembersUp(ctx); err != nil {
		return err
	}
	t.markDetectable(m)
	return t.startTraffic(ctx, scenario.Prefix)
}
