package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/kubedata"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// A scaleInput describes a cluster.
type scaleInput struct {
	data       kubedata.Set
	numMembers int // zero means three
	// numChanged is the number of records, counted from the latest, whose values differ on one member.
	numChanged int
}

// A dimension is one way in which the input of a command can grow.
type dimension struct {
	title string
	sizes [2]int
	input func(size int) scaleInput
}

var dimensions = []dimension{
	// Each key that differs is one event in the log.
	{"differing keys and log events", [2]int{1000, 10_000}, func(n int) scaleInput {
		return scaleInput{data: kubedata.Set{Events: n + 100}, numChanged: n}
	}},
	{"keys", [2]int{10_000, 100_000}, func(n int) scaleInput {
		return scaleInput{data: kubedata.Set{Events: n}}
	}},
	{"differing versions of each of five keys", [2]int{2000, 20_000}, func(n int) scaleInput {
		return scaleInput{data: kubedata.Set{Events: 100, BusyEvents: 5, BusyUpdates: n}, numChanged: 5 * n}
	}},
	{"leases", [2]int{2000, 20_000}, func(n int) scaleInput {
		return scaleInput{data: kubedata.Set{Events: n, Leases: n}}
	}},
	// Thirty members would measure the host rather than Parallax.
	{"members", [2]int{3, 9}, func(n int) scaleInput {
		return scaleInput{data: kubedata.Set{Events: 5000}, numMembers: n}
	}},
}

// A cost is what one command or one request has used.
type cost struct {
	name      string
	cpu       time.Duration
	peakBytes int64
}

// runScale prints a table for each dimension.
func (b *benchmark) runScale(ctx context.Context, dir string) error {
	for _, d := range unlessQuick(b, dimensions, dimensions[:1]) {
		var costs [2][]cost
		for i, size := range unlessQuick(b, d.sizes, [2]int{1, 10}) {
			b.logf("scale: %d %s", size, d.title)
			run := &scaleRun{bench: b, scaleInput: d.input(size), dir: filepath.Join(dir, "run")}
			if err := errors.Join(run.measure(ctx), os.RemoveAll(run.dir)); err != nil {
				return fmt.Errorf("%d %s: %w", size, d.title, err)
			}
			costs[i] = run.costs
		}
		if _, err := io.WriteString(b.out, d.format(costs)); err != nil {
			return err
		}
	}
	_, err := io.WriteString(b.out, "\nThe row `serve` lasts until the first scan has ended. A request's row has the "+
		"CPU time of `serve` per request, and its memory, while the comparisons are paused.\n")
	return err
}

func (d dimension) format(costs [2][]cost) string {
	var text strings.Builder
	fmt.Fprintf(&text,
		"\n| %[1]s | CPU at %[2]d, ms | at %[3]d | growth | memory at %[2]d, MiB | at %[3]d | growth |\n"+
			"|---|---|---|---|---|---|---|\n",
		d.title, d.sizes[0], d.sizes[1])
	for i, small := range costs[0] {
		large := costs[1][i]
		fmt.Fprintf(&text, "| `%s` | %.1f | %.1f | %.1f | %d | %d | %.1f |\n", small.name,
			milliseconds(small.cpu), milliseconds(large.cpu), float64(large.cpu)/float64(small.cpu),
			small.peakBytes>>20, large.peakBytes>>20, float64(large.peakBytes)/float64(small.peakBytes))
	}
	return text.String()
}

// A scaleRun measures every command and admin endpoint on one input.
type scaleRun struct {
	scaleInput
	bench *benchmark
	dir   string
	costs []cost
}

func (r *scaleRun) measure(ctx context.Context) (err error) {
	const timeout = 10 * time.Minute
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	snapshot := filepath.Join(r.dir, "snapshot.db")
	if err := errors.Join(os.Mkdir(r.dir, 0o700), r.data.WriteSnapshot(ctx, snapshot)); err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Options{Size: r.numMembers, Dir: r.dir, ElectionTimeout: time.Second})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	if err := c.RestoreSnapshot(ctx, snapshot); err != nil {
		return err
	}

	leader, err := c.Leader(ctx)
	if err != nil {
		return err
	}
	follower := c.OtherMembers(leader)[0]
	if err := errors.Join(follower.Stop(), fault.ChangeLatestValues(follower.DBPath(), r.numChanged)); err != nil {
		return err
	}

	verdict := []int{min(r.numChanged, 1)} // the exit code
	connect := []string{"--endpoints=" + strings.Join(c.Endpoints(), ","), "--rate=0", "--wait=1m"}
	lostWrites := []string{
		"--file=" + follower.DataDir, "--keep=" + leader.Name, "--save-values=" + filepath.Join(r.dir, "lost.jsonl"),
	}
	if err := errors.Join(
		r.measureCommand(ctx, "repair lost-writes", verdict, append(lostWrites, connect...)...),
		r.measureCommand(ctx, "check-snapshot", []int{0}, snapshot),
		follower.Start(ctx),
		r.measureCommand(ctx, "check-snapshot --cluster", verdict, append(connect, snapshot)...),
		r.measureCommand(ctx, "check", verdict, connect...),
		r.measureCommand(ctx, "check --read-keys", verdict, connect...),
	); err != nil {
		return err
	}
	return r.measureInstance(ctx, c)
}

// measureInstance measures "parallax serve", and then the commands and requests that it answers.
func (r *scaleRun) measureInstance(ctx context.Context, c *cluster.Cluster) (err error) {
	p, err := parallax.StartBinary(ctx, r.bench.parallaxPath, parallax.Options{
		Endpoints: c.Endpoints(),
		PauseFile: filepath.Join(r.dir, "pause"),
		Flags:     []string{"--scan-max-bytes-per-second=1GiB"},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.Close()) }()

	if r.numChanged > 0 {
		if _, err := p.WaitRecord(ctx, func(r parallax.Record) bool { return r.Decode().IsFinding() }); err != nil {
			return err
		}
	}

	// A later scan would be charged to the requests, so pause after the first.
	if err := errors.Join(pollUntilScanEnds(ctx, p), p.SetShadowPaused(ctx, true)); err != nil {
		return err
	}
	if err := r.addCostOf(p, "serve", 0, 1); err != nil {
		return err
	}
	r.bench.logf("scale: the log has %d events", len(p.Records()))

	statusCodes := []int{1}
	if r.numChanged == 0 {
		statusCodes = []int{0, 3} // the pause can make the status inconclusive
	}
	admin := "--admin=" + p.AdminURL
	errs := []error{
		r.measureCommand(ctx, "status --verbose", statusCodes, admin),
		r.measureCommand(ctx, "log", []int{0}, admin),
	}
	for _, path := range []string{"/v1/status", "/v1/log", "/metrics", "/readyz?verbose", "/livez", "/version", "/"} {
		errs = append(errs, r.measureRequest(ctx, p, path))
	}
	return errors.Join(errs...)
}

// pollUntilScanEnds polls only once a second, because each scrape is charged to "serve".
func pollUntilScanEnds(ctx context.Context, p *parallax.Process) error {
	for sleep(ctx, time.Second) == nil {
		samples, err := p.Metrics(ctx)
		if err != nil || parallax.Sum(samples, "parallax_scan_passes_total") > 0 {
			return err
		}
	}
	return ctx.Err()
}

// measureCommand runs the command whose words are in name, with additional arguments.
func (r *scaleRun) measureCommand(ctx context.Context, name string, exitCodes []int, args ...string) error {
	before := cpuOfExitedChildren()
	peakBytes, err := runWithExitCodes(ctx, exitCodes, r.bench.parallaxPath, append(strings.Fields(name), args...)...)
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	r.costs = append(r.costs, cost{name, cpuOfExitedChildren() - before, peakBytes})
	return nil
}

func cpuOfExitedChildren() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_CHILDREN, &usage) // fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func (r *scaleRun) measureRequest(ctx context.Context, p *parallax.Process, path string) error {
	before, err := process.CPU(p.PID())
	if err := errors.Join(err, process.ResetPeakMemory(p.PID())); err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, p.AdminURL+path, nil)
	if err != nil {
		return err
	}
	request.Close = true

	const numRequests = 10 // all paths together stay below the admin listener's rate limit
	for range numRequests {
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		_, err = io.Copy(io.Discard, response.Body)
		if response.StatusCode != http.StatusOK {
			err = errors.New(response.Status)
		}
		if err := errors.Join(err, response.Body.Close()); err != nil {
			return fmt.Errorf("GET %s: %w", path, err)
		}
	}
	return r.addCostOf(p, "GET "+path, before, numRequests)
}

// addCostOf records p's peak memory, and divides the CPU time that p has used since before by count.
func (r *scaleRun) addCostOf(p *parallax.Process, name string, before time.Duration, count int) error {
	cpu, cpuErr := process.CPU(p.PID())
	memory, memoryErr := process.ReadMemory(p.PID())
	r.costs = append(r.costs, cost{name, (cpu - before) / time.Duration(count), memory.Peak})
	return errors.Join(cpuErr, memoryErr)
}
