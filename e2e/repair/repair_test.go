// Package repair tests that an operator can repair a damaged cluster of real
// etcd members using only the commands that Parallax prints, starting with
// "parallax diagnose". Each command runs on the simulated host that it names,
// while clients keep writing to every member.
package repair

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
)

var runAllCases = flag.Bool("all", false, "run all cases on all etcd versions (40 minutes on two cores)")

const writeInterval = 100 * time.Millisecond

const summaryHeader = "| etcd | Case | Steps | Minutes | Lines printed | Acknowledged writes | Failed writes " +
	"| Discarded writes | Discarded writes that lost-keys listed |\n|---|---|---|---|---|---|---|---|---|\n"

func TestMain(m *testing.M) {
	simhost.RunFakeProgram()
	goleak.VerifyTestMain(m)
}

// TestRepair runs the repair cases and logs a table of the results.
func TestRepair(t *testing.T) {
	// Build Parallax first, so that no running cluster has to wait for the
	// build.
	if _, err := binary.Parallax(t.Context(), false); err != nil {
		t.Fatal(err)
	}

	var mu sync.Mutex
	var rows []string
	t.Run("cases", func(t *testing.T) {
		numSelected := 0
		for _, c := range repairCases {
			versions := binary.EtcdVersions()
			switch {
			case *runAllCases:
			case c.runsByDefault:
				// Give each default case a single version, in rotation.
				versions = versions[numSelected%len(versions):][:1]
				numSelected++
			default:
				continue // only "make repair" runs this case
			}
			for _, version := range versions {
				t.Run(version+"/"+c.name, func(t *testing.T) {
					t.Parallel()
					row := runCase(t, c, version)
					mu.Lock()
					defer mu.Unlock()
					rows = append(rows, row)
				})
			}
		}
	})
	slices.Sort(rows)
	t.Log("\n" + summaryHeader + strings.Join(rows, "\n"))
}

// runCase damages a cluster, repairs it and checks the outcome. It returns the
// case's row of the summary table.
func runCase(t *testing.T, c repairCase, version string) string {
	env := newEnvironment(t, c, version)
	c.setup(env)
	env.beginIncident(writeInterval)

	op := &operator{
		environment:      env,
		lostKeysCommands: map[string]report.LostKeysCommand{},
		lostKeys:         map[string][]string{},
	}
	startedAt := time.Now()
	op.repair()
	elapsed := time.Since(startedAt)

	outcome := "not repairable | -"
	if c.isFinal == nil {
		counts := env.assertRepaired(op.lostKeys)
		op.assertStepOrder()
		op.assertLostKeyListed()
		outcome = fmt.Sprintf("%d | %d", counts.discarded, counts.listed)
	}
	env.writers.stop()

	return fmt.Sprintf("| %s | %s | %d | %.1f | %d | %d | %d | %s |", version, c.name, len(op.actions),
		elapsed.Minutes(), op.numLines, len(env.writers.acknowledged), env.writers.numFailed, outcome)
}
