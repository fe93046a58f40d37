package repair

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// A damage describes a set of keys, and how many of them have a wrong value on m3.
type damage struct {
	numKeys, valueSize int
	// oneIn is 3 if every third value is wrong, and 1 if all values are.
	oneIn int
	// hasRevisionGap also leaves m3 at a lower revision. The repair then needs no
	// snapshot to prove that m3 has diverged.
	hasRevisionGap bool
}

// Large values cost a repair bytes, and tiny values cost it records. The databases have
// only a few megabytes, and the tests scale the limits down to match.
var (
	thirdOfLargeValues = damage{numKeys: 600, valueSize: 8000, oneIn: 3}
	allLargeValues     = damage{numKeys: 600, valueSize: 8000, oneIn: 1}
	thirdOfTinyValues  = damage{numKeys: 6000, valueSize: 20, oneIn: 3}
	allTinyValues      = damage{numKeys: 6000, valueSize: 20, oneIn: 1}
)

func (d damage) withRevisionGap() damage {
	d.hasRevisionGap = true
	return d
}

// TestRepair_NeverRunsOutOfMemoryAfterStop checks that any --max-memory with which a repair
// stops the member is also enough to list the lost writes and to rejoin.
func TestRepair_NeverRunsOutOfMemoryAfterStop(t *testing.T) {
	with := func(d damage) func(*environment) {
		return func(e *environment) {
			e.repairWithSmallestLimit(d, resource{
				name: "--max-memory",
				script: func(remove string, limit int) string {
					return fmt.Sprintf("exec %s --max-memory=%dKiB", remove, limit>>10)
				},
			}).Next().Expect(0, "Repair complete")
		}
	}
	runCases(t, []testCase{
		{name: "a third of large values", runsByDefault: true, run: with(thirdOfLargeValues)},
		{name: "all large values", run: with(allLargeValues)},
		{name: "a third of tiny values", run: with(thirdOfTinyValues)},
		{name: "all tiny values", run: with(allTinyValues)},
		{name: "revision gap and all large values", run: with(allLargeValues.withRevisionGap())},
		{name: "revision gap and all tiny values", runsByDefault: true, run: with(allTinyValues.withRevisionGap())},
	})
}

// TestRepair_NeverRunsOutOfDiskAfterStop does the same for the size of a file system.
func TestRepair_NeverRunsOutOfDiskAfterStop(t *testing.T) {
	with := func(smallDisk func(*environment) resource, d damage) func(*environment) {
		return func(e *environment) {
			e.repairWithSmallestLimit(d, smallDisk(e))
			e.command("rejoin", e.m3).Expect(0, "Repair complete")
		}
	}
	runCases(t, []testCase{
		{name: "TMPDIR", runsByDefault: true, run: with(smallTempDir, thirdOfLargeValues)},
		{name: "all large values", runsByDefault: true, run: with(smallRepairDir, allLargeValues)},
		{name: "a third of large values", run: with(smallRepairDir, thirdOfLargeValues)},
		{name: "all tiny values", run: with(smallRepairDir, allTinyValues)},
		{name: "revision gap and all large values", run: with(smallRepairDir, allLargeValues.withRevisionGap())},
	})
}

// A resource is something that a repair can run out of.
type resource struct {
	// name is the flag or directory that a refusal has to mention.
	name string
	// isDisk means that a refusal also has to say how much space is needed.
	isDisk bool
	// script returns a shell script that runs the remove command with a limit in bytes.
	script func(remove string, limit int) string
}

// mountScript is safe to run because each command has its own mount namespace.
func mountScript(dir string, size int) string {
	return fmt.Sprintf("mount -n -t tmpfs -o mode=0700,size=%d none %s || exit\n", size, dir)
}

func smallTempDir(e *environment) resource {
	dir := e.TempDir()
	return resource{name: dir, isDisk: true, script: func(remove string, limit int) string {
		return mountScript(dir, limit) + "TMPDIR=" + dir + " " + remove
	}}
}

func smallRepairDir(e *environment) resource {
	dir := e.TempDir()
	return resource{name: dir, isDisk: true, script: func(remove string, limit int) string {
		// The mount disappears with the command, so e.RepairDir keeps the files between commands.
		return mountScript(dir, limit) + fmt.Sprintf(
			"cp -a %[2]s/. %[3]s && %[1]s --repair-dir=%[3]s; code=$?; cp -a %[3]s/. %[2]s && exit $code",
			remove, e.RepairDir, dir)
	}}
}

// repairWithSmallestLimit damages m3, and removes it with the smallest limit at which the repair
// is willing to stop the member. If the repair underestimates what it needs after the stop, it
// fails at that limit. The result is the remove command that succeeded.
func (e *environment) repairWithSmallestLimit(d damage, r resource) *operator.Command {
	const (
		minLimit   = 1 << 20 // the minimum of --max-memory
		ampleLimit = 65 << 20
		precision  = 256 << 10
	)
	wrongKeys, wrongValue := e.applyDamage(d)

	// Search by bisection. A command that accepts its limit is killed, so m3 keeps running.
	accepts := func(limit int) bool {
		_, reachedStop := e.removeWithLimit(r, limit, func(c *operator.Command) {
			require.NoError(e.T, syscall.Kill(-c.Process.Pid, syscall.SIGKILL))
		})
		return reachedStop
	}
	refused, accepted := minLimit, ampleLimit
	if accepts(minLimit) {
		accepted = minLimit
	}
	for accepted-refused > precision {
		if middle := (refused + accepted) / 2; accepts(middle) {
			accepted = middle
		} else {
			refused = middle
		}
	}

	// The members' databases differ slightly in size, so a borderline limit may be refused this time.
	for limit := accepted; limit <= ampleLimit; limit += precision {
		remove, reachedStop := e.removeWithLimit(r, limit, func(*operator.Command) {
			require.NoError(e.T, e.m3.Stop())
		})
		if !reachedStop {
			continue
		}
		if remove.ExitCode != 0 {
			e.Fatalf("with a limit of %d KiB, the repair stopped m3 and then failed", limit>>10)
		}
		e.Logf("the smallest accepted limit is %d KiB", limit>>10)

		lost := e.LostWrites()
		for _, key := range wrongKeys {
			if lost[key] != wrongValue {
				e.Fatalf("the lost writes lack the value that m3 had for %s", key)
			}
		}
		return remove
	}
	e.Fatalf("the repair refused even a limit of %d KiB", ampleLimit>>10)
	return nil
}

// removeWithLimit starts a new repair of m3, and calls atStop if the repair asks for m3 to be
// stopped. Otherwise, the repair must end with a refusal that says what it lacks.
func (e *environment) removeWithLimit(
	r resource, limit int, atStop func(*operator.Command),
) (remove *operator.Command, reachedStop bool) {
	require.NoError(e.T, os.RemoveAll(e.RepairDir))
	require.NoError(e.T, os.Mkdir(e.RepairDir, 0o700))
	remove = e.Command(e.m3, r.script(e.command("remove", e.m3).Line, limit))
	remove.Reactions[operator.ActStop] = func() {
		reachedStop = true
		atStop(remove)
	}

	// If the machine stalls, a comparison or a read of /metrics can time out. Repeat the command
	// in those cases only.
	const maxAttempts = 3
	var message string
	for range maxAttempts {
		stalls := harness.MonitorStalls(e.T, e.Members...)
		remove.RunOnce()
		stalls.Stop()

		// The error follows any progress messages, which have the same prefix.
		messages := strings.Split(remove.Output, "parallax: ")
		message = strings.Join(strings.Fields(messages[len(messages)-1]), " ")
		mayHaveTimedOut := strings.Contains(message, operator.Runbook("unverified")) ||
			strings.Contains(message, operator.Runbook("sides"))
		isOtherRefusal := remove.ExitCode == operator.ExitRefused && !strings.Contains(message, r.name)
		if !isOtherRefusal || !mayHaveTimedOut || stalls.Longest() == 0 {
			break
		}
	}
	if reachedStop {
		return remove, true
	}

	if remove.ExitCode != operator.ExitRefused || !strings.Contains(message, r.name) {
		e.Fatalf("got exit code %d and the error %q, want a refusal that mentions %s", remove.ExitCode, message, r.name)
	}
	if r.isDisk {
		e.Find(message, `needs .*\d [KM]iB`)
	}
	return remove, false
}

// applyDamage writes the keys of d, and changes their values on m3.
func (e *environment) applyDamage(d damage) (wrongKeys []string, wrongValue string) {
	keys := load.KeySet{Prefix: e.Key("service-"), Count: d.numKeys, ValueSize: d.valueSize}
	require.NoError(e.T, keys.Populate(e.Context(), e.Client()))

	for i := 0; i < d.numKeys; i += d.oneIn {
		wrongKeys = append(wrongKeys, keys.Key(i))
	}
	wrongValue = operator.WrongValue + strings.Repeat("w", d.valueSize-len(operator.WrongValue))
	e.EditDB(e.m3, func(db string) error { return fault.ChangeValues(db, wrongValue, wrongKeys) })

	if d.hasRevisionGap {
		e.dropRevisions(e.m3)
	}
	return wrongKeys, wrongValue
}
