package advice_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// sample lists the situations that tests/e2e/operator creates with real etcd. An asterisk marks
// the leader.
var sample = []string{
	"3.6 [ok ok divergent*]",
	"3.6 [ok* ok divergent] grown",
	"3.6 [ok* ok divergent] copied-majority",
	"3.6 [ok* divergent]",
	"3.6 [ok divergent* down]",
	"3.6 [ok* ok ok divergent divergent]",
	"3.6 [ok ok ok divergent* down]",
	"3.6 [ok* ok lost]",
	"3.6 [ok* ok bad-flag]",
	"3.6 [ok* ok hung]",
	"3.6 [ok* ok gone]",
	"3.6 [ok* ok gone-removed]",
	"3.6 [ok* ok gone-added]",
	"3.6 [ok* ok gone-replaced]",
	"3.6 [ok down down]",
	"3.6 [ok lost lost]",
	"3.6 [ok* hidden hidden]",
	"3.6 [ok* divergent certificate]",
	"3.6 [ok* ok repair-stopped]",
	"3.6 [ok* ok repair-removed]",
	"3.6 [ok* ok repair-added]",
	"3.6 [ok* ok ok] unstarted-learner",
	"3.6 [ok* ok divergent] unstarted-learner",
	"3.5 [ok* ok down] stale-entry",
	"3.5 [ok* ok voteless]",
	"3.5 [ok* divergent voteless]",
}

// The golden file has the actions and the outcome that tests/e2e/operator requires.
func TestNextSteps_Sample(t *testing.T) {
	lines := make([]string, len(sample))
	forEachSituation(2, func(s situation) {
		if i := slices.Index(sample, s.name); i >= 0 {
			o := newOperator(s, viewpoints[0], true)
			o.work()
			lines[i] = fmt.Sprintf("%s | %s | %s\n", s.name, strings.Join(o.actions, ", "), o.outcome)
		}
	})
	if i := slices.Index(lines, ""); i >= 0 {
		t.Fatalf("the model lacks the situation %s", sample[i])
	}
	testutil.Golden(t, "testdata/sample.golden", strings.Join(lines, ""))
}
