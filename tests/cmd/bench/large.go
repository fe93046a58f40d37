package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	elapsedSeconds = "elapsed-seconds"
	putMax         = "put-max" // in ms

	idleName   = "idle"
	hashKVName = "hashkv"

	largePutsPerSecond = 100
	// comparisonTimeout limits one comparison of all keys.
	comparisonTimeout = 30 * time.Minute
)

// newLargeSections returns the sections that need a large database.
func newLargeSections(numKeys int) []*section {
	setup := fmt.Sprintf(" of %d keys of 1 KiB, during %d puts per second.", numKeys, largePutsPerSecond)
	columns := []column{
		{figure: elapsedSeconds, title: "time, s"},
		{figure: peakMemory, title: "peak memory, MiB"},
		{figure: putP99, title: "put p99, ms"},
		{figure: putMax, title: "slowest put, ms"},
	}
	relay := shadowOffConfig.command // only carries the puts
	sections := []*section{{
		name:        "check",
		description: "One comparison" + setup,
		isLarge:     true,
		proxies: []proxyConfig{
			{idleName, "no comparison", relay},
			{hashKVName, "`etcdctl endpoint hashkv`", relay},
			{parallaxName, "`parallax check`", relay},
		},
		baseline:  parallaxName + olderSuffix,
		workloads: []workload{{name: "put", measure: duringPuts(measureCheck), columns: columns}},
	}, {
		name:        "scan",
		description: "The first background scan" + setup,
		isLarge:     true,
		proxies: []proxyConfig{
			{idleName, "`parallax serve` without the scan", defaultParallaxConfig.command},
			{parallaxName, "`parallax serve`", parallaxCommand()},
		},
		baseline:  parallaxName + olderSuffix,
		workloads: []workload{{name: "put", measure: duringPuts(measureScan), columns: columns}},
	}, {
		name: "restart",
		description: "A follower restarts without one" + setup + " The puts go to the leader. They are measured " +
			"from when the follower can serve until it is drained, and for at least 3 s.",
		isLarge: true,
		proxies: []proxyConfig{
			{shadowOffName, shadowOffConfig.title, withAllEndpoints(shadowOffFlag)},
			{parallaxName, defaultParallaxConfig.title, withAllEndpoints()},
		},
		workloads: []workload{{name: "put", measure: measureRestart, columns: []column{
			{figure: elapsedSeconds, title: "time until it is drained, s"},
			{figure: putMax, title: "slowest put, ms"},
		}}},
	}}
	return append(sections,
		newFirstPassSection("first-pass", "150,000 Kubernetes-shaped keys", (*trial).loadKubernetesKeys),
		newFirstPassSection("first-pass-random", fmt.Sprintf("%d small keys with random names", numKeys),
			(*trial).loadRandomKeys),
	)
}

// A comparison blocks until all keys have been compared across the members. It returns the peak
// memory of the process that compared them.
type comparison func(context.Context, *benchmark, *runningProxy) (peakBytes int64, err error)

// duringPuts measures a comparison, and the puts that are sent while it runs.
func duringPuts(compare comparison) func(context.Context, *benchmark, *runningProxy) (figures, error) {
	return func(ctx context.Context, b *benchmark, p *runningProxy) (figures, error) {
		ctx, cancel := context.WithTimeout(ctx, comparisonTimeout)
		defer cancel()
		keys := b.bulkKeys()
		puts := startAtRate(ctx, largePutsPerSecond, load.Forever, p.clients[:1].Send(func(int) clientv3.Op {
			return clientv3.OpPut(keys.RandomKey(), keys.Value(0))
		}))

		result := figures{}
		var err error
		if p.name == idleName {
			err = sleep(ctx, 10*b.measureDuration)
		} else {
			start := time.Now()
			var peakBytes int64
			peakBytes, err = compare(ctx, b, p)
			result[elapsedSeconds], result[peakMemory] = time.Since(start).Seconds(), float64(peakBytes)/(1<<20)
		}
		puts.Finish()
		result[putP99] = milliseconds(puts.Latency(0.99))
		result[putMax] = milliseconds(puts.Latency(1))
		return result, errors.Join(err, puts.Err())
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	wait.Sleep(ctx, d)
	return ctx.Err()
}

// measureCheck runs "parallax check" or "etcdctl endpoint hashkv", depending on p's row. It returns
// an error unless the command succeeds.
func measureCheck(ctx context.Context, b *benchmark, p *runningProxy) (peakBytes int64, err error) {
	path, args := p.path, []string{"check"}
	if p.name == hashKVName {
		args = []string{"endpoint", "hashkv", "--command-timeout=" + comparisonTimeout.String()}
		if path, err = binary.Etcdctl(ctx); err != nil {
			return 0, err
		}
	}
	return runForPeakMemory(ctx, path, append(args, "--endpoints="+strings.Join(b.cluster.Endpoints(), ","))...)
}

// runForPeakMemory runs a command, which must succeed, and returns its peak resident memory.
func runForPeakMemory(ctx context.Context, path string, args ...string) (peakBytes int64, err error) {
	return runWithExitCodes(ctx, []int{0}, path, args...)
}

// runWithExitCodes is like [runForPeakMemory] for a command that must exit with one of the given codes.
func runWithExitCodes(ctx context.Context, codes []int, path string, args ...string) (peakBytes int64, err error) {
	var output testutil.LogBuffer
	command, err := process.Start(process.Spec{
		Path:            path,
		Args:            args,
		Stdout:          &output,
		Stderr:          &output,
		DropEnvPrefixes: []string{"GOMAXPROCS", "GOGC", "GOMEMLIMIT"},
	})
	if err != nil {
		return 0, err
	}

	// Poll /proc instead of using the rusage from wait4, whose peak would include the benchmark's
	// own memory from before the exec.
	for command.Running() {
		if memory, err := process.ReadMemory(command.PID()); err == nil {
			peakBytes = max(peakBytes, memory.Peak)
		}
		if err := sleep(ctx, 10*time.Millisecond); err != nil {
			return 0, errors.Join(err, command.Kill())
		}
	}
	if !slices.Contains(codes, command.ExitCode()) {
		return 0, fmt.Errorf("%s: %s", command.State(), output.String())
	}
	return peakBytes, nil
}

// measureScan waits until p has completed its first scan.
func measureScan(ctx context.Context, _ *benchmark, p *runningProxy) (peakBytes int64, err error) {
	for sleep(ctx, time.Second) == nil {
		samples, err := p.scrapeMetrics(ctx)
		if err != nil {
			return 0, err
		}
		if parallax.Sum(samples, "parallax_scan_passes_total", `result="complete"`) > 0 {
			memory, err := process.ReadMemory(p.PID())
			return memory.Peak, err
		}
	}
	return 0, ctx.Err()
}

// withAllEndpoints is like parallaxCommand, but lets Parallax route to every member.
func withAllEndpoints(extraFlags ...string) func(*benchmark, *runningProxy) (string, []string) {
	return func(b *benchmark, p *runningProxy) (string, []string) {
		path, args := parallaxCommand(extraFlags...)(b, p)
		i := slices.IndexFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--endpoints=") })
		args[i] = "--endpoints=" + strings.Join(b.cluster.Endpoints(), ",")
		return path, args
	}
}

// measureRestart restarts a follower without the key that a scan reaches last, and
// measures the time until it is drained. It leaves the members consistent.
func measureRestart(ctx context.Context, b *benchmark, p *runningProxy) (figures, error) {
	const key, minDuration = "/zzz", 3 * time.Second
	ctx, cancel := context.WithTimeout(ctx, comparisonTimeout)
	defer cancel()

	client, keys := b.leader.Client(), b.bulkKeys()
	if _, err := client.Put(ctx, key, "v"); err != nil {
		return nil, err
	}
	put := load.Clients{client}.Send(func(int) clientv3.Op { return clientv3.OpPut(keys.RandomKey(), keys.Value(0)) })
	earlierPuts := startAtRate(ctx, largePutsPerSecond, load.Forever, put)
	defer earlierPuts.Stop()

	// Parallax counts the keys at startup as well as after a member restarts, and rate-limits these
	// counts. Five seconds of puts give the limiter time to regain a token.
	err := errors.Join(earlierPuts.WaitForRequests(ctx, 5*largePutsPerSecond), b.cluster.WaitApplied(ctx))
	if err != nil {
		return nil, err
	}

	if err := restartWithoutKey(ctx, b.cluster.OtherMembers(b.leader)[0], key); err != nil {
		return nil, err
	}

	servingAt := time.Now()
	puts := startAtRate(ctx, largePutsPerSecond, load.Forever, put)
	defer puts.Stop()
	earlierPuts.Finish()
	result := figures{}
	if p.name != shadowOffName {
		if err := p.waitForDrain(ctx); err != nil {
			return nil, err
		}
		result[elapsedSeconds] = time.Since(servingAt).Seconds()
	}

	wait.Sleep(ctx, minDuration-time.Since(servingAt))
	puts.Finish()
	result[putMax] = milliseconds(puts.Latency(1))

	// Make the members agree again by deleting the key everywhere. Put it first, because deleting a
	// missing key would leave the follower one revision behind.
	_, putErr := client.Put(ctx, key, "v")
	_, deleteErr := client.Delete(ctx, key)
	return result, errors.Join(puts.Err(), putErr, deleteErr, b.cluster.WaitApplied(ctx))
}

const excludedMetric = "parallax_endpoint_excluded_since_timestamp_seconds"

// waitForDrain waits until Parallax avoids a member because it is divergent.
func (p *runningProxy) waitForDrain(ctx context.Context) error {
	for sleep(ctx, 50*time.Millisecond) == nil {
		samples, err := p.scrapeMetrics(ctx)
		if err != nil || parallax.Sum(samples, excludedMetric, `reason="divergent"`) > 0 {
			return err
		}
	}
	return ctx.Err()
}
