package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// stopGracePeriod is how long Stop waits after SIGTERM before it sends SIGKILL.
// Before it exits, etcd transfers leadership and waits for open streams.
const stopGracePeriod = 20 * time.Second

// A Member is one member of a [Cluster]. It keeps its configuration and data directory across
// restarts of its etcd process. Its exported fields have no lock, and may be changed only by the
// goroutine that starts and stops members.
type Member struct {
	Name      string
	ClientURL string
	PeerURL   string
	DataDir   string
	LogPath   string // the etcd log file, which is appended to across restarts

	// ID is the etcd member ID. It is zero until Cluster.WaitReady has received
	// a response from the member.
	ID uint64

	// Version is the etcd version to run at the next start. To upgrade or
	// downgrade the member, change it while the member is stopped.
	Version string

	// Flags are passed to etcd at the next start, after Options.ExtraFlags.
	Flags []string

	// Command, if non-nil, returns the command line that starts the member,
	// given the etcd binary and the flags that would otherwise be used. The
	// command must replace itself with etcd, so that signals reach etcd.
	Command func(etcdPath string, flags []string) ([]string, error)

	initialCluster      string // the value of --initial-cluster
	initialClusterState string // the value of --initial-cluster-state

	altURLs memberURLs // the URLs that Cluster.ChangeAddress switches to

	cluster *Cluster
	client  *clientv3.Client

	// mu guards the fields below.
	mu           sync.Mutex
	process      *process.Process // the most recent process; nil before the first start
	exitExpected bool             // Stop or Kill has been called since the last start
	paused       bool
}

type memberURLs struct{ client, peer string }

// DBPath returns the path of the member's bbolt database file, which the
// functions of package fault edit.
func (m *Member) DBPath() string { return filepath.Join(m.DataDir, "member", "snap", "db") }

// Running reports whether the member's process exists, even if it is paused.
func (m *Member) Running() bool {
	p, _ := m.currentProcess()
	return p != nil && p.Running()
}

// Start starts a stopped member and then calls [Cluster.WaitReady]. If the cluster still has no
// quorum, Start fails after Options.WaitTimeout; use [Member.Launch] or [Cluster.StartAll] in that
// case.
func (m *Member) Start(ctx context.Context) error {
	if err := m.Launch(ctx); err != nil {
		return err
	}
	return m.cluster.WaitReady(ctx)
}

// Launch starts the member's process without waiting for it to become ready. It returns an error if
// the member is already running.
func (m *Member) Launch(ctx context.Context) error {
	if m.Running() {
		return fmt.Errorf("member %s is already running", m.Name)
	}
	path, err := binary.Etcd(ctx, m.Version)
	if err != nil {
		return err
	}
	logFile, err := os.OpenFile(m.LogPath, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer logFile.Close() // the child process has its own file descriptor

	baseFlags := []string{
		"--name=" + m.Name,
		"--data-dir=" + m.DataDir,
		"--listen-client-urls=" + m.ClientURL,
		"--advertise-client-urls=" + m.ClientURL,
		"--listen-peer-urls=" + m.PeerURL,
		"--initial-advertise-peer-urls=" + m.PeerURL,
		"--initial-cluster=" + m.initialCluster,
		"--initial-cluster-state=" + m.initialClusterState,
		"--initial-cluster-token=" + m.cluster.ip,
	}
	flags := slices.Concat(baseFlags, m.cluster.serverTLSFlags(), m.cluster.opts.flags(m.Version), m.Flags)
	command := append([]string{path}, flags...)
	if m.Command != nil {
		command, err = m.Command(path, flags)
		if err != nil {
			return err
		}
	}

	p, err := process.Start(process.Spec{
		Path:        command[0],
		Args:        command[1:],
		Stdout:      logFile,
		Stderr:      logFile,
		KeepRunning: m.cluster.opts.KeepRunning,
	})
	if err != nil {
		return err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.process = p
	m.exitExpected = false
	m.paused = false
	return nil
}

// Kill sends SIGKILL to the member's process and waits for it to exit. It does nothing if the
// member is not running.
func (m *Member) Kill() error {
	if p := m.expectExit(); p != nil {
		return p.Kill()
	}
	return nil
}

// Stop sends SIGTERM to the member's process and waits for it to exit. Unlike [Member.Kill], it
// lets etcd flush every applied entry to its database. If etcd is still running after 20 seconds,
// Stop kills it and returns an error.
func (m *Member) Stop() error {
	if p := m.expectExit(); p != nil {
		return p.Terminate(stopGracePeriod)
	}
	return nil
}

// Restart stops the member gracefully and starts it again.
func (m *Member) Restart(ctx context.Context) error {
	if err := m.Stop(); err != nil {
		return err
	}
	return m.Start(ctx)
}

// Pause suspends the member's process with SIGSTOP. Its connections stay open,
// but it does not respond.
func (m *Member) Pause() error { return m.signal(syscall.SIGSTOP, true) }

// Resume continues a paused process with SIGCONT.
func (m *Member) Resume() error { return m.signal(syscall.SIGCONT, false) }

// PID returns the ID of the member's most recent process. The member must have
// been started at least once.
func (m *Member) PID() int {
	p, _ := m.currentProcess()
	return p.PID()
}

// Client returns a client that connects only to this member. [Cluster.Close]
// closes it.
func (m *Member) Client() *clientv3.Client { return m.client }

// Status calls the Status RPC on this member. Unlike the Status method of
// clientv3, it uses the existing connection instead of dialing a new one.
func (m *Member) Status(ctx context.Context) (*etcdserverpb.StatusResponse, error) {
	maintenance := etcdserverpb.NewMaintenanceClient(m.client.ActiveConnection())
	return maintenance.Status(ctx, &etcdserverpb.StatusRequest{})
}

// Get reads a key from this member's local state with a serializable read. A
// revision of 0 means the member's current revision. If the member has not yet
// applied the revision, Get returns rpctypes.ErrFutureRev.
func (m *Member) Get(ctx context.Context, key string, revision int64) (*clientv3.GetResponse, error) {
	return m.client.Get(ctx, key, clientv3.WithSerializable(), clientv3.WithRev(revision))
}

// currentProcess returns the member's most recent process, and whether Stop or
// Kill has been called on it.
func (m *Member) currentProcess() (p *process.Process, exitExpected bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.process, m.exitExpected
}

// expectExit records that the member's process is about to be stopped on
// purpose, so that its exit is not reported as a crash. It returns the process.
func (m *Member) expectExit() *process.Process {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.exitExpected = true
	return m.process
}

// isActive reports whether the member is running and not paused, and can
// therefore be expected to respond.
func (m *Member) isActive() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.process != nil && m.process.Running() && !m.paused
}

// signal sends sig to the member's process and records whether the signal
// leaves the process paused.
func (m *Member) signal(sig syscall.Signal, paused bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.process == nil || !m.process.Running() {
		return fmt.Errorf("member %s is not running", m.Name)
	}
	m.paused = paused
	return m.process.Signal(sig)
}

// close kills the member and closes its client. It is safe to call close more
// than once.
func (m *Member) close() error {
	err := m.Kill()
	if m.client != nil {
		err = errors.Join(err, m.client.Close())
		m.client = nil
	}
	return err
}

// checkUnexpectedExit returns an error if the member's process has exited
// without a call to Stop or Kill. The error includes the end of the etcd log.
func (m *Member) checkUnexpectedExit() error {
	p, exitExpected := m.currentProcess()
	if p == nil || exitExpected || p.Running() {
		return nil
	}
	return fmt.Errorf("member %s (etcd %s) exited unexpectedly (%s):\n%s",
		m.Name, m.Version, p.State(), TailLog(m.LogPath, 10))
}

// TailLog returns the last n lines of an etcd log file, for use in failure
// messages. If the file cannot be read, it returns the error text instead.
func TailLog(path string, n int) string {
	content, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	// Drop the usage text that etcd prints after a startup error, because it
	// would hide the error itself.
	text, _, _ := strings.Cut(string(content), "\nUsage:\n")
	lines := strings.Split(strings.TrimSpace(text), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// HexID returns the member's ID in hexadecimal, as it appears in Parallax's reports.
func (m *Member) HexID() string { return strconv.FormatUint(m.ID, 16) }

// formatInitialCluster returns the value of --initial-cluster for a cluster
// that consists of the given members.
func formatInitialCluster(members []*Member) string {
	var peers []string
	for _, m := range members {
		peers = append(peers, m.Name+"="+m.PeerURL)
	}
	return strings.Join(peers, ",")
}
