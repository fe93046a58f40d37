package operator

// This file measures the phases of the rehearsal.

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// printResult logs a line with the prefix by which cmd/bench tells results from the rest of the log.
func (o *Operator) printResult(format string, args ...any) {
	_, err := fmt.Fprintf(o.Output(), "result: "+format+"\n", args...)
	require.NoError(o.T, err)
}

// A costTable prints one row of a Markdown table for each phase, as soon as the phase ends.
type costTable struct {
	o     *Operator
	nodes []*controlPlaneNode
	roots []string // the directories that hold the hosts' files

	startedAt   time.Time
	diskAtStart int64
	// metrics holds the last scrape of each process. It is keyed by process ID, because a
	// member's counters start from zero after a restart.
	metrics map[int]map[string]float64
	// previous is the traffic of the phase that ended last.
	previous phaseTraffic
	// commandDownloads counts the snapshot downloads of all commands so far.
	commandDownloads float64

	// mu guards the fields that the background samplers use.
	mu                      sync.Mutex
	commandPID              int // zero between commands
	commandMemory, peakDisk int64
}

// phaseTraffic is what all members together have sent during a phase.
type phaseTraffic struct {
	clientBytes float64
	serveBytes  float64 // the part of clientBytes that "parallax serve" read for its own comparisons
	peerBytes   float64
	downloads   float64 // calls of the Snapshot RPC
}

// startCostTable prints the header, and begins the first phase.
func startCostTable(o *Operator, nodes []*controlPlaneNode) *costTable {
	t := &costTable{o: o, nodes: nodes, metrics: map[int]map[string]float64{}}
	for _, h := range o.hosts() {
		t.roots = append(t.roots, h.root)
	}
	o.printResult("")
	o.printResult("| Phase | time, s | peak memory of the command, MiB | of a proxy, MiB | peak extra disk, MiB " +
		"| sent to clients, MiB | of that, for the proxies' comparisons | sent to peers, MiB | snapshot downloads |")
	o.printResult("|---|---|---|---|---|---|---|---|---|")

	t.newTraffic()
	t.beginPhase()

	samplers := load.Start(o.Context())
	o.Cleanup(samplers.Stop)
	samplers.Go(10*time.Millisecond, func(context.Context, int) error { t.sampleMemory(); return nil })
	samplers.Go(100*time.Millisecond, func(context.Context, int) error { t.sampleDisk(); return nil })
	return t
}

func (t *costTable) beginPhase() {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, n := range t.nodes {
		require.NoError(t.o.T, process.ResetPeakMemory(n.proxy.PID()))
	}
	if t.commandPID != 0 {
		require.NoError(t.o.T, process.ResetPeakMemory(t.commandPID))
	}
	t.startedAt, t.diskAtStart = time.Now(), t.diskUsage()
	t.commandMemory, t.peakDisk = 0, t.diskAtStart
}

// endPhase prints the cost of everything since the previous phase, and begins the next phase.
func (t *costTable) endPhase(name string) {
	elapsed := time.Since(t.startedAt)
	commandMemory := "n/a"
	if peak := t.sampleMemory(); peak > 0 {
		commandMemory = fmt.Sprint(peak >> 20)
	}
	var proxyMemory int64
	for _, n := range t.nodes {
		proxyMemory = max(proxyMemory, harness.MemoryUsage(t.o.T, n.proxy).Peak)
	}
	extraDisk, sent := t.sampleDisk()-t.diskAtStart, t.newTraffic()

	const mib = 1 << 20
	t.o.printResult("| %s | %.1f | %s | %d | %d | %.0f | %.0f | %.0f | %.0f |",
		name, elapsed.Seconds(), commandMemory, proxyMemory/mib, extraDisk/mib,
		sent.clientBytes/mib, sent.serveBytes/mib, sent.peerBytes/mib, sent.downloads)
	t.previous = sent
	t.beginPhase()
}

// commandNamePattern matches a program and its subcommands.
var commandNamePattern = regexp.MustCompile(`^\S+( [a-z][a-z-]*){0,2}`)

// measureCommand makes a phase of a command that has just started. If the command has the operator
// stop the member, a second phase begins there.
func (t *costTable) measureCommand(c *Command) (onExit func()) {
	command := commandNamePattern.FindString(strings.TrimPrefix(c.Line, "exec "))
	name := "`" + command + "`"

	t.startedAt = time.Now()
	t.setCommand(c.Process.Pid)
	stop := c.Reactions[ActStop]
	c.Before(ActStop, func() {
		t.endPhase(name + ", before the member's stop")
		t.commandDownloads += t.previous.downloads
		name += ", from the stop on"
	})

	return func() {
		c.Reactions[ActStop] = stop // the operator may run c again
		t.setCommand(0)
		t.endPhase(name)
		t.commandDownloads += t.previous.downloads
	}
}

func (t *costTable) setCommand(pid int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.commandPID = pid
}

// sampleMemory updates and returns the command's peak memory. It has to be polled, because the
// peak that wait4 reports would include the test's own memory from before the exec.
func (t *costTable) sampleMemory() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if memory, err := process.ReadMemory(t.commandPID); err == nil { // fails if no command is running
		t.commandMemory = max(t.commandMemory, memory.Peak)
	}
	return t.commandMemory
}

// sampleDisk updates and returns the peak disk usage.
func (t *costTable) sampleDisk() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.peakDisk = max(t.peakDisk, t.diskUsage())
	return t.peakDisk
}

// diskUsage returns the space that the hosts' files and the command's open files occupy. It
// ignores errors, because files come and go while it looks. t.mu must be held.
func (t *costTable) diskUsage() (bytes int64) {
	// A repair unlinks its temporary files, so only its file descriptors lead to them.
	paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", t.commandPID))
	for _, root := range t.roots {
		_ = filepath.WalkDir(root, func(path string, _ fs.DirEntry, _ error) error {
			// etcd deletes its spare WAL segment of 64 MB when it stops, which would hide what the repair writes.
			if isSpare := strings.Contains(path, "/wal/") && strings.HasSuffix(path, ".tmp"); !isSpare {
				paths = append(paths, path)
			}
			return nil
		})
	}

	const blockSize = 512
	seen := map[[2]uint64]bool{}
	for _, path := range paths {
		var stat syscall.Stat_t
		if syscall.Stat(path, &stat) != nil {
			continue
		}
		if id := [2]uint64{stat.Dev, stat.Ino}; !seen[id] {
			seen[id] = true
			bytes += stat.Blocks * blockSize
		}
	}
	return bytes
}

// newTraffic returns the traffic since its last call. A member's counters vanish when it stops,
// which is why the rehearsal ends a phase just before each stop.
func (t *costTable) newTraffic() (sent phaseTraffic) {
	for _, h := range t.o.hostsWith((*host).Running) {
		increase := t.increase(h.PID(), harness.MemberMetrics(t.o.T, t.o.Cluster, h.Member))
		sent.clientBytes += parallax.Sum(increase, "etcd_network_client_grpc_sent_bytes_total")
		sent.peerBytes += parallax.Sum(increase, "etcd_network_peer_sent_bytes_total")
		sent.downloads += parallax.Sum(increase, "grpc_server_started_total", `grpc_method="Snapshot"`)
	}
	for _, n := range t.nodes {
		increase := t.increase(n.proxy.PID(), harness.Metrics(t.o.T, n.proxy))
		sent.serveBytes += parallax.Sum(increase, parallax.MemberBytesMetric)
	}
	return sent
}

// increase returns how much each series of a process has grown since the previous scrape.
func (t *costTable) increase(pid int, samples map[string]float64) map[string]float64 {
	increase := map[string]float64{}
	for series, value := range samples {
		increase[series] = max(0, value-t.metrics[pid][series])
	}
	t.metrics[pid] = samples
	return increase
}
