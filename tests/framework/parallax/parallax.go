package parallax

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// waitTimeout limits how long to wait for Parallax to become ready or to
	// respond. It allows for a host that is busy with other tests.
	waitTimeout = 30 * time.Second

	// adminRequestTimeout limits a single request to the admin listener.
	adminRequestTimeout = 5 * time.Second

	// stopGracePeriod is how long Close waits after SIGTERM before it sends
	// SIGKILL. It is much longer than the default --shutdown-timeout of 1 s.
	stopGracePeriod = 10 * time.Second
)

// All instances use the same ports, because each has its own loopback address.
var (
	clientPort    = loopback.Port(23790)
	adminPort     = loopback.Port(23791)
	tlsClientPort = loopback.Port(23792)
)

// FreeIP returns a loopback address on which the ports of an instance are free, for Options.IP.
func FreeIP() (string, error) { return loopback.Address(clientPort, adminPort, tlsClientPort) }

// These are the names of the output files in Options.KeepDir.
const (
	recordsFileName = "divergence.ndjson"
	logFileName     = "parallax.log"
)

// Options configures a "parallax serve" process.
type Options struct {
	// Endpoints lists the client URLs of the etcd members.
	Endpoints []string

	// Flags are appended to the flags that this package sets.
	Flags []string

	// PauseFile is passed as --shadow-pause-file. The file must not exist yet.
	// SetShadowPaused requires it.
	PauseFile string

	// Env lists "KEY=value" entries to add to the environment.
	Env []string

	// Race selects a binary built with the race detector, provided that
	// E2E_RACE is set. That binary is slower, and Close reports any race that
	// it detects.
	Race bool

	// ClientSchemes lists the schemes of the client listeners. Each of "http",
	// "https" and "unix" may appear once. The default is only "http".
	ClientSchemes []string

	// IP is the loopback address of all TCP listeners. Set it if the address is
	// needed in advance, for example in a certificate. By default, a free
	// address is chosen.
	IP string

	// NoClientListener omits --listen-client-urls, so that Parallax monitors
	// the cluster without proxying any client traffic.
	NoClientListener bool

	// SkipReadyWait makes Start return without waiting for /readyz. Use it if
	// no member is reachable or if startup is expected to fail.
	SkipReadyWait bool

	// KeepDir, if set, leaves Parallax running if this process exits without
	// calling Close. A pipe would break at that point, so Parallax writes both
	// its stdout and its stderr to files in KeepDir. Close does not remove
	// them.
	KeepDir string
}

// A Process is a running Parallax instance. The caller must call [Process.Close], even after
// killing the process. Its records, metrics and log may be read from several goroutines at once.
type Process struct {
	*process.Process

	// ClientURL is the URL of the first listener in Options.ClientSchemes. It
	// is empty if Options.NoClientListener is set.
	ClientURL string

	// AdminURL is the base URL of the admin listener, which serves /livez,
	// /readyz, /metrics and /version.
	AdminURL string

	ip        string
	dir       string // contains the log file and the Unix socket, if any
	keepDir   bool   // dir is Options.KeepDir and must not be removed
	pauseFile string

	records *recordCollector
	tailWG  sync.WaitGroup // tracks the tailRecordsFile goroutine

	closeOnce sync.Once
	closeErr  error
}

// URL returns the URL of the client listener with the given scheme.
func (p *Process) URL(scheme string) string {
	switch scheme {
	case "unix":
		return "unix://" + filepath.Join(p.dir, "client.sock")
	case "https":
		return loopback.URL(scheme, p.ip, tlsClientPort)
	}
	return loopback.URL(scheme, p.ip, clientPort)
}

// Start builds Parallax if necessary, starts it, and waits until it is ready.
func Start(ctx context.Context, opts Options) (*Process, error) {
	path, err := binary.Parallax(ctx, opts.Race && binary.RaceEnabled())
	if err != nil {
		return nil, err
	}
	return StartBinary(ctx, path, opts)
}

// StartBinary is like [Start], but runs the existing binary at path.
func StartBinary(ctx context.Context, path string, opts Options) (_ *Process, err error) {
	p := &Process{
		ip:        opts.IP,
		dir:       opts.KeepDir,
		keepDir:   opts.KeepDir != "",
		pauseFile: opts.PauseFile,
		records:   newRecordCollector(),
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.killAndCleanUp())
		}
	}()

	if p.ip == "" {
		p.ip, err = FreeIP()
		if err != nil {
			return nil, err
		}
	}
	if !p.keepDir {
		p.dir, err = os.MkdirTemp("", "parallax-")
		if err != nil {
			return nil, err
		}
	}

	p.AdminURL = loopback.URL("http", p.ip, adminPort)
	args := []string{"serve", "--listen-admin-urls=" + p.AdminURL, "--endpoints=" + strings.Join(opts.Endpoints, ",")}
	if !opts.NoClientListener {
		schemes := opts.ClientSchemes
		if schemes == nil {
			schemes = []string{"http"}
		}
		var clientURLs []string
		for _, scheme := range schemes {
			clientURLs = append(clientURLs, p.URL(scheme))
		}
		p.ClientURL = clientURLs[0]
		args = append(args, "--listen-client-urls="+strings.Join(clientURLs, ","))
	}
	if opts.PauseFile != "" {
		args = append(args, "--shadow-pause-file="+opts.PauseFile)
	}

	err = p.launch(process.Spec{
		Path:        path,
		Args:        append(args, opts.Flags...),
		Env:         opts.Env,
		KeepRunning: p.keepDir,
	})
	if err != nil {
		return nil, err
	}

	if opts.SkipReadyWait {
		return p, nil
	}
	if err := p.WaitReady(ctx); err != nil {
		return nil, fmt.Errorf("%w; parallax log:\n%s", err, p.Log())
	}
	return p, nil
}

// launch starts the process with stderr redirected to the log file. Stdout is
// normally piped to the record collector. If Parallax is to outlive this
// process, stdout goes to a file instead, which a goroutine tails.
func (p *Process) launch(spec process.Spec) error {
	stderr, err := os.Create(filepath.Join(p.dir, logFileName))
	if err != nil {
		return err
	}
	defer stderr.Close() // the child process has its own file descriptor
	spec.Stderr = stderr

	if !p.keepDir {
		spec.Stdout = p.records
		p.Process, err = process.Start(spec)
		return err
	}

	stdout, err := os.Create(filepath.Join(p.dir, recordsFileName))
	if err != nil {
		return err
	}
	spec.Stdout = stdout
	p.Process, err = process.Start(spec)
	if err != nil {
		return errors.Join(err, stdout.Close())
	}
	p.tailWG.Go(func() { p.tailRecordsFile(stdout) })
	return nil
}

// killAndCleanUp kills the process if it is still running, waits until all of
// its records have been read, and removes its temporary directory.
func (p *Process) killAndCleanUp() (err error) {
	if p.Process != nil {
		err = p.Kill()
	}
	p.tailWG.Wait()
	if !p.keepDir {
		err = errors.Join(err, os.RemoveAll(p.dir))
	}
	return err
}

// WaitReady waits until /readyz responds with 200 OK.
func (p *Process) WaitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	return p.pollWhileRunning(ctx, "parallax to be ready", func() error {
		if body, err := p.adminGet(ctx, "/readyz"); err != nil {
			return fmt.Errorf("%w %s", err, body)
		}
		return nil
	})
}

// pollWhileRunning is like [wait.Until], but gives up as soon as Parallax
// exits.
func (p *Process) pollWhileRunning(ctx context.Context, description string, check func() error) error {
	return wait.Until(ctx, description, func() error {
		err := check()
		if err != nil && !p.Running() {
			return wait.Permanent(fmt.Errorf("parallax exited: %s", p.State()))
		}
		return err
	})
}

// Log returns everything that Parallax has written to stderr, or the error text
// if the log file cannot be read. Close deletes the file unless Options.KeepDir
// is set.
func (p *Process) Log() []byte {
	content, err := os.ReadFile(filepath.Join(p.dir, logFileName))
	if err != nil {
		return []byte(err.Error())
	}
	return content
}

// Close stops the process with SIGTERM if it is still running, and cleans up.
// It returns an error if Parallax exited with a non-zero status, panicked, had
// a data race, or wrote anything but records to stdout. Termination by SIGKILL
// is not an error, because tests kill Parallax on purpose.
//
// The records remain available after Close. Later calls return the same result.
func (p *Process) Close() error {
	p.closeOnce.Do(func() { p.closeErr = p.stopAndCheck() })
	return p.closeErr
}

func (p *Process) stopAndCheck() error {
	var errs []error
	if p.Running() {
		errs = append(errs, p.Terminate(stopGracePeriod))
	}
	if code := p.ExitCode(); code > 0 || (code < 0 && p.Signaled() != syscall.SIGKILL) {
		errs = append(errs, fmt.Errorf("parallax exited with %s, want status 0; parallax log:\n%s", p.State(), p.Log()))
	}
	errs = append(errs, testutil.CheckNoCrash(p.Log()))

	// Clean up before checking stdout, because that waits for the last record.
	cleanupErr := p.killAndCleanUp()
	errs = append(errs, p.records.checkWellFormed(p.Signaled() == syscall.SIGKILL), cleanupErr)
	return errors.Join(errs...)
}

// adminGet fetches path from the admin listener and returns the response body.
// If the status is not 200 OK, it returns both the body and an error.
func (p *Process) adminGet(ctx context.Context, path string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, adminRequestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.AdminURL+path, nil)
	if err != nil {
		return nil, err
	}
	// Close the connection afterwards, because the goroutines of an idle
	// connection would be reported as leaked.
	req.Close = true

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("GET %s: %s", path, resp.Status)
	}
	return body, err
}
