package chaos

import (
	"context"
	"fmt"
	"regexp"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// A rollback is one restore of the cluster. It loses acknowledged writes, which
// Parallax may report once. Other faults can delay that report, up to the next restore.
type rollback struct {
	// numEarlierViolations and logOffset are the number of durability violations and
	// the size of Parallax's log before the restore.
	numEarlierViolations, logOffset int
	// These are the cluster's revisions before the restore, after it, and once Parallax
	// had compared the members again. Each is zero if it could not be read.
	before, after, recovered int64
}

// unrelatedClusterSwitch matches the log line with which Parallax adopts a cluster
// that it does not regard as a continuation of the previous one.
var unrelatedClusterSwitch = regexp.MustCompile(`switched to another cluster.*reason\W+(accepted|more_writes)`)

// rollBack restores the latest backup, waits for the recovery, and records both.
func (r *report) rollBack(ctx context.Context, env *chaosEnv) error {
	metrics, err := env.Parallax.Metrics(ctx)
	if err != nil {
		return err
	}
	b := &rollback{
		numEarlierViolations: countDurabilityViolations(metrics),
		logOffset:            len(env.Parallax.Log()),
		before:               env.revision(ctx),
	}
	r.rollbacks = append(r.rollbacks, b)
	if err := env.restoreCluster(ctx); err != nil {
		return err
	}
	b.after = env.revision(ctx)
	err = env.waitForRecovery(ctx)
	b.recovered = env.revision(ctx)
	return err
}

// awaitLastRollback gives Parallax time to report the last restore, which no further
// round follows, and collects the results again.
func (r *report) awaitLastRollback(ctx context.Context, env *chaosEnv) error {
	ctx, cancel := context.WithTimeout(ctx, roundDuration)
	defer cancel()
	b := r.rollbacks[len(r.rollbacks)-1]
	// After a timeout, the report lists the rollback as unexplained.
	_ = env.Parallax.WaitMetrics(ctx, "the last rollback to be reported", func(metrics map[string]float64) bool {
		return countDurabilityViolations(metrics) > b.numEarlierViolations ||
			b.explain(env.Parallax.Log()[b.logOffset:]) != unexplained
	})
	return r.collectResults(env)
}

// revision returns the revision of the first member that responds, or zero.
func (e *chaosEnv) revision(ctx context.Context) int64 {
	for _, m := range e.Cluster.Members {
		if status, err := m.Status(ctx); err == nil {
			return status.Header.Revision
		}
	}
	return 0
}

// unreportedRollbacks describes and explains each rollback that no violation followed.
func (r *report) unreportedRollbacks() (lines []string) {
	for i, b := range r.rollbacks {
		next := &rollback{numEarlierViolations: countDurabilityViolations(r.metrics), logOffset: len(r.parallaxLog)}
		if i+1 < len(r.rollbacks) {
			next = r.rollbacks[i+1]
		}
		if next.numEarlierViolations <= b.numEarlierViolations {
			lines = append(lines, fmt.Sprintf("restore %d, from revision %d to %d: %s",
				i+1, b.before, b.after, b.explain(r.parallaxLog[b.logOffset:next.logOffset])))
		}
	}
	return lines
}

const unexplained = "UNEXPLAINED"

// explain says why Parallax has not reported b, given its log up to the next restore.
func (b *rollback) explain(log []byte) string {
	switch {
	case unrelatedClusterSwitch.Match(log):
		return "most voters had been replaced since the backup, or it looked like an emptied cluster, so " +
			"Parallax logged a switch to another cluster, to which the old checkpoint does not apply"
	case b.before > 0 && b.recovered >= b.before:
		return fmt.Sprintf("new writes had reached revision %d when Parallax had compared the members again, "+
			"which can hide the rollback", b.recovered)
	}
	return unexplained
}

func (r *report) numReportedRollbacks() int { return len(r.rollbacks) - len(r.unreportedRollbacks()) }

func countDurabilityViolations(metrics map[string]float64) int {
	return int(parallax.Sum(metrics, parallax.GuaranteeViolationsMetric, `guarantee="`+parallax.Durability+`"`))
}
