package tlsreload

import (
	"cmp"
	"context"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// defaultPollInterval is how often a Watcher checks the files by default. A
// check takes microseconds if nothing has changed.
const defaultPollInterval = 5 * time.Second

// A Reloader is a set of TLS files that a [Watcher] can reload. [Server] and
// [Client] implement it.
type Reloader interface {
	Reload() (changed bool, err error)
	Expiry() Expiry
}

// A Watcher periodically reloads TLS files, logs problems with them, and
// exports their expiration times as metrics.
//
// It polls instead of using inotify, which loses its watch when a directory is
// replaced and does not work on all network file systems. A delay of a few
// seconds is negligible compared to the lifetime of a certificate.
type Watcher struct {
	// Interval is the time between polls. If zero, five seconds is used.
	Interval time.Duration

	// Logger receives a message when the state of the files changes. It must
	// not be nil.
	Logger *slog.Logger

	// Metrics receives the expiration times. It must not be nil.
	Metrics *Metrics

	pollers []*poller // read-only once Run has started
}

// Watch adds files to the set that is polled. It must be called before Run. The
// role, such as "listener" or "shadow", identifies the files in logs and
// metrics.
func (w *Watcher) Watch(role string, files Reloader) {
	w.pollers = append(w.pollers, &poller{
		role:    role,
		files:   files,
		log:     w.Logger.With("role", role),
		metrics: w.Metrics,
		trigger: make(chan struct{}, 1),
	})
}

// TriggerReload makes Run poll all files immediately. It does not wait for the
// result, so that a hung file system cannot block a signal handler that calls
// it.
func (w *Watcher) TriggerReload() {
	for _, p := range w.pollers {
		select {
		case p.trigger <- struct{}{}:
		default: // a poll is already pending
		}
	}
}

// ReloadErrors returns one error for each role whose files are currently being rejected. An error
// appears only after two consecutive polls have seen it. ReloadErrors is safe for concurrent use.
func (w *Watcher) ReloadErrors() (errs []error) {
	for _, p := range w.pollers {
		if err := p.lastingErr.Load(); err != nil && *err != nil {
			errs = append(errs, *err)
		}
	}
	return errs
}

// Expiries returns the expiration times of the files in use, by role. It does no I/O, and is safe for
// concurrent use.
func (w *Watcher) Expiries() map[string]Expiry {
	expiries := map[string]Expiry{}
	for _, p := range w.pollers {
		expiries[p.role] = p.files.Expiry()
	}
	return expiries
}

// Run polls the files until ctx is canceled. Each role has its own goroutine,
// so that a hung file system under one role's files does not delay the others.
// Run returns only after all pending reloads have returned.
func (w *Watcher) Run(ctx context.Context) {
	var wg sync.WaitGroup
	for _, p := range w.pollers {
		wg.Go(func() { p.run(ctx, cmp.Or(w.Interval, defaultPollInterval)) })
	}
	wg.Wait()
}

// pollsBeforeLogging is the number of consecutive polls that must find the same
// problem before it is logged. A certificate and its key are often replaced one
// after the other, so a single poll may see a pair that does not match.
const pollsBeforeLogging = 2

// A poller reloads the files of one role. Its goroutine owns lastProblem and consecutivePolls.
// Other goroutines use only trigger and lastingErr.
type poller struct {
	role    string
	files   Reloader
	log     *slog.Logger
	metrics *Metrics
	trigger chan struct{} // buffers one request for an immediate poll

	lastProblem      string // the result of the last poll, empty if it found no problem
	consecutivePolls int    // how many polls in a row have had that result

	// lastingErr is the latest reload error that persisted for pollsBeforeLogging polls. It points
	// to a nil error after a successful reload.
	lastingErr atomic.Pointer[error]
}

func (p *poller) run(ctx context.Context, interval time.Duration) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		p.poll()
		select {
		case <-ctx.Done():
			return
		case <-p.trigger:
		case <-ticker.C:
		}
	}
}

// poll reloads the files and updates the metrics. A persistent problem is logged only once.
func (p *poller) poll() {
	changed, err := p.files.Reload()
	expiry := p.files.Expiry()
	p.metrics.setExpiry(p.role, expiry)
	problem := describeProblems(expiry, err)

	// Announce a recovery only if the problem itself was logged.
	lastProblemWasLogged := p.lastProblem != "" && p.consecutivePolls >= pollsBeforeLogging
	switch {
	case changed:
		p.log.Info("reloaded TLS certificate files")
	case problem == "" && lastProblemWasLogged:
		p.log.Info("TLS certificate files are valid again")
	}

	if problem != p.lastProblem {
		p.lastProblem = problem
		p.consecutivePolls = 0
	}
	p.consecutivePolls++

	// Publish a success at once, but a failure only if it persists, so that a poll in the middle of
	// a certificate rotation does not show up in the status or the metrics.
	if err == nil || p.consecutivePolls >= pollsBeforeLogging {
		p.lastingErr.Store(&err)
		p.metrics.setReloadResult(p.role, err)
	}
	if problem != "" && p.consecutivePolls == pollsBeforeLogging {
		p.log.Error("TLS certificate files are invalid or expired; Parallax keeps using the ones it loaded last "+
			"and will retry",
			"error", problem)
	}
}

// describeProblems returns a message about an expired certificate, an expired CRL and reloadErr, or
// "" if none applies. A CA's expiry is not logged. The message combines the problems,
// because an operator who has renewed an expired certificate needs to know why the replacement was
// rejected.
func describeProblems(expiry Expiry, reloadErr error) string {
	hasExpired := func(t time.Time) bool { return !t.IsZero() && time.Now().After(t) }

	var problems []string
	if hasExpired(expiry.Cert) {
		problems = append(problems, "the certificate has expired and will be rejected in TLS handshakes, so it "+
			"must be renewed")
	}
	if hasExpired(expiry.CRL) {
		problems = append(problems, "the revocation list has expired and should be replaced with a current one")
	}
	if reloadErr != nil {
		problems = append(problems, reloadErr.Error())
	}
	return strings.Join(problems, "; ")
}
