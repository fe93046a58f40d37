package server

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/eventlog"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A recorder writes the events of the detector's incident to the divergence
// log. It repeats the most important events in the operational log.
type recorder struct {
	eventLog *eventlog.Log
	renderer incidentlog.Renderer

	// output receives a copy of every event. It is outputFile if
	// --divergence-log is set. Otherwise it is stdout, and outputFile is nil.
	output        io.Writer
	outputFile    *eventlog.OutputFile
	outputFailing atomic.Bool // true while writes to output fail

	// loggedFindings records what the operational log has already reported
	// about the open incident. It has one entry for each divergent member, and
	// another for each member for which a divergent key is known.
	loggedFindings map[string]bool

	server *server

	// stopFuncs stop the background tasks. They are called in order.
	stopFuncs []func() error
}

// newRecorder returns a recorder that, once started, continues the divergence
// log in --data-dir. An unusable data directory is logged and is not fatal.
func (s *server) newRecorder() *recorder {
	r := &recorder{server: s, output: s.stdout}
	r.renderer = incidentlog.Renderer{
		ClusterName:   s.cfg.ClusterName,
		RedactKey:     s.redactor.Key,
		DiagnoseFlags: diagnoseFlags(s.cfg),
	}
	r.eventLog = eventlog.New(eventlog.Options{
		Dir:       s.cfg.DataDir,
		Schema:    incidentlog.Schema,
		OnRecover: r.restoreIncident,
		OnDamaged: r.logDamagedState,
		OnError: s.failureLogger(
			"the divergence log in --data-dir has a problem; clients are served, and its lines stay in memory and on "+
				"stdout or in the file",
			"the divergence log is kept in --data-dir again"),
	})
	if s.cfg.DivergenceLog != "" {
		r.outputFile = &eventlog.OutputFile{Path: s.cfg.DivergenceLog}
		r.output = r.outputFile
	}

	s.registerer.MustRegister(r.collectors()...)
	return r
}

// loadHashKey returns the HMAC key with which values are hashed in reports,
// from --data-dir. If there is no data directory or the key cannot be loaded,
// it returns nil, and the detector uses a random key. The only consequence is
// that hashes cannot be compared with those of other runs.
func (s *server) loadHashKey() []byte {
	if s.cfg.DataDir == "" {
		return nil
	}

	// The key is passed through a channel because the function below keeps
	// running after a timeout.
	loaded := make(chan []byte, 1)
	const fileDescription = "hash.key in --data-dir; restart Parallax then, as hashes cannot be compared with those " +
		"of other runs"
	s.withDiskTimeout(fileDescription, func() {
		storedKey, err := redact.LoadOrCreateHMACKey(s.cfg.DataDir)
		if err != nil {
			s.log.Error("hashes of values cannot be compared with those of other runs: "+
				"mend it, and restart Parallax", "error", err)
			return
		}
		loaded <- storedKey
	})

	select {
	case key := <-loaded:
		return key
	default:
		return nil
	}
}

// diagnoseFlags returns the flags for the diagnose command that incidents
// suggest, so that it reaches the same members and redacts the same keys.
func diagnoseFlags(cfg *config.Config) []string {
	flags := diagnoseTLSFlags(cfg)
	if len(cfg.RedactKeys) > 0 {
		flags = append(flags, "--redact-keys="+config.FormatKeyPrefixes(cfg.RedactKeys))
	}
	return flags
}

// diagnoseTLSFlags returns the flags that make the diagnose command use the
// same TLS settings as the shadow. It returns nil if no endpoint uses TLS.
func diagnoseTLSFlags(cfg *config.Config) []string {
	if !slices.ContainsFunc(cfg.Endpoints, endpoint.Endpoint.UsesTLS) {
		return nil
	}
	cert, key := cfg.Cert, cfg.Key
	if cfg.ShadowCert != "" {
		cert, key = cfg.ShadowCert, cfg.ShadowKey
	}

	var flags []string
	for _, flag := range []struct{ name, value string }{
		{"cacert", cfg.CACert},
		{"cert", cert},
		{"key", key},
		{"tls-server-name", cfg.TLSServerName},
	} {
		if flag.value != "" {
			flags = append(flags, "--"+flag.name+"="+flag.value)
		}
	}
	if cfg.InsecureSkipTLSVerify {
		flags = append(flags, "--insecure-skip-tls-verify")
	}
	return flags
}

// start starts the tasks that produce events, copy them to the output, and
// persist them. They run until stop is called, even if ctx is canceled earlier.
func (r *recorder) start(ctx context.Context) {
	ctx = context.WithoutCancel(ctx)
	r.startTask(ctx, func(ctx context.Context) error { return r.server.detector.EmitEvents(ctx, r.writeEvent) })

	r.eventLog.ReopenOutput()
	logResult := r.server.failureLogger(
		"divergence log cannot be written; its lines wait, and it is tried again: check "+
			"path, permissions, disk, or the reader of stdout",
		"divergence log can be written again")
	r.startTask(ctx, func(ctx context.Context) error {
		return r.eventLog.StreamTo(ctx, r.output, func(err error) {
			r.outputFailing.Store(err != nil)
			logResult(err)
		})
	})

	r.startTask(ctx, r.eventLog.Run)
}

// startTask runs task in the background and restarts it if it panics. The stop
// method stops tasks one at a time, in the order in which they were started.
func (r *recorder) startTask(ctx context.Context, task func(context.Context) error) {
	ctx, cancel := context.WithCancel(ctx)
	result := make(chan error, 1)
	go func() { result <- r.server.detector.Guard().Supervise(ctx, task) }()

	r.stopFuncs = append(r.stopFuncs, func() error {
		cancel()
		return <-result
	})
}

// stop flushes the remaining events, and releases the data directory and the
// output file.
func (r *recorder) stop() error {
	var err error
	for _, stopTask := range r.stopFuncs {
		err = errors.Join(err, stopTask())
	}
	if r.outputFile != nil {
		err = errors.Join(err, r.outputFile.Close())
	}
	return err
}

// writeEvent appends event to the divergence log, which saves the state of the
// incident along with it.
func (r *recorder) writeEvent(event incident.Event) {
	rendered := r.renderer.Event(event)
	r.server.detector.Incident().MarkReported(event.Keys[:len(rendered.Keys)])

	state, err := json.Marshal(event.State())
	if err != nil {
		r.server.log.Error("failed to encode the incident state", "error", err)
	}
	r.eventLog.Append(rendered.JSON, state)
	r.logEvent(rendered)
}

// logEvent writes the event's message to the operational log if the incident
// closes, or if the event is the first of the incident to name a member, or the
// first to name a key of that member. The key often becomes known shortly after
// the member does.
func (r *recorder) logEvent(event incidentlog.Event) {
	if event.Type != incident.EventChanged || r.loggedFindings == nil {
		r.loggedFindings = map[string]bool{}
	}
	numLogged := len(r.loggedFindings)
	for _, member := range event.Members {
		r.loggedFindings[member.Name] = true

		// The entry without a name stands for the keys that have no majority.
		belongsToMember := func(key incidentlog.DivergentKey) bool {
			return slices.Contains(key.Members, member.Name) || member.Name == "" && len(key.Members) == 0
		}
		if slices.ContainsFunc(event.Keys, belongsToMember) {
			r.loggedFindings["a key of "+member.Name] = true
		}
	}

	switch {
	case event.Type == incident.EventClosed:
		r.server.log.Info(event.Message)
	case len(r.loggedFindings) > numLogged:
		r.server.log.Error(event.Message, "next", event.NextCommand)
	}
}

// restoreIncident restores the incident from the state that a previous run
// saved in the data directory, together with the line of its last event.
func (r *recorder) restoreIncident(line, encodedState []byte) {
	var state incident.State
	err := json.Unmarshal(encodedState, &state)
	if err == nil {
		err = state.Validate()
	}
	if err != nil {
		r.logDamagedState(err)
		return
	}

	// Repeat the message for operators who read only this run's log.
	var event incidentlog.Event
	if state.IsOpen && json.Unmarshal(line, &event) == nil {
		r.server.log.Error(event.Message, "next", event.NextCommand)
	}
	r.server.detector.Incident().Restore(state, time.Now())
}

func (r *recorder) logDamagedState(err error) {
	r.server.log.Error("ignoring damaged incident state", "data_dir", r.server.cfg.DataDir, "error", err)
}

// incidentStatus renders the current state of the incident.
func (r *recorder) incidentStatus() incidentlog.Event {
	return r.renderer.Status(r.server.detector.Incident().Status(time.Now()))
}

// divergentKeysJSON yields one line of JSON for each divergent key.
func (r *recorder) divergentKeysJSON() iter.Seq[[]byte] {
	return r.renderer.KeysJSON(r.server.detector.Incident().DivergentKeys())
}

// describeLogLocation returns a line for the status API that states whether the
// divergence log is stored in dataDir or only in memory.
func (r *recorder) describeLogLocation(dataDir string) string {
	if err := r.eventLog.Err(); err != nil {
		return "divergence log: in memory only: " + err.Error()
	}
	if dataDir == "" {
		return "divergence log: in memory only, there is no --data-dir"
	}
	return "divergence log: in " + dataDir
}

// collectors returns the metrics of the divergence log.
func (r *recorder) collectors() []prometheus.Collector {
	boolGauge := func(name, help string, value func() bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			if value() {
				return 1
			}
			return 0
		})
	}
	return []prometheus.Collector{
		boolGauge("parallax_divergence_log_writable",
			"Whether Parallax can write the divergence log to stdout or to the --divergence-log file (1) or not (0).",
			func() bool { return !r.outputFailing.Load() }),
		boolGauge("parallax_divergence_log_durable",
			"Whether Parallax can save incidents in --data-dir (1, also if that flag is not set) or not (0).",
			func() bool { return r.eventLog.Err() == nil }),
	}
}
