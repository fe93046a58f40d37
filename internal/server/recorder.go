package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/internal/server/eventlog"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A recorder writes the events of the detector's incident, and the violations of
// etcd's API guarantees, to the divergence log. It repeats the most important
// events in the operational log.
type recorder struct {
	eventLog *eventlog.Log
	renderer incidentlog.Renderer

	// output receives a copy of every event. It is outputFile if
	// --divergence-log is set. Otherwise it is stdout, and outputFile is nil.
	output        io.Writer
	outputFile    *eventlog.OutputFile
	outputFailing atomic.Bool // true while writes to output fail

	// loggedDivergences records what the operational log has already reported
	// about the open incident. Only writeEvent accesses it.
	loggedDivergences map[loggedDivergence]bool

	server *server

	// stopFuncs stop the background tasks. They are called in order.
	stopFuncs []func() error
}

// A loggedDivergence identifies an entry about a divergence in the operational
// log.
type loggedDivergence struct {
	memberID           string // empty for the differences that have no majority
	includesExampleKey bool   // the entry names a divergent key
}

// newRecorder returns a recorder that, once started, continues the divergence
// log in --data-dir. An unusable data directory is logged and is not fatal.
func (s *server) newRecorder() *recorder {
	r := &recorder{server: s, output: s.stdout, loggedDivergences: map[loggedDivergence]bool{}}
	r.renderer = incidentlog.Renderer{
		ClusterName:   s.cfg.ClusterName,
		RedactKey:     s.redactor.Key,
		DiagnoseFlags: diagnoseFlags(s.cfg),
	}
	r.eventLog = eventlog.New(eventlog.Options{
		Dir:       s.cfg.DataDir,
		Schema:    report.Schema,
		OnRecover: r.restoreIncident,
		OnDamaged: r.logDamagedState,
		OnError:   r.logDataDirHealthChange,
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
	s.withDiskTimeout(filepath.Join(s.cfg.DataDir, "hash.key"), func() {
		storedKey, err := redact.LoadOrCreateHMACKey(s.cfg.DataDir)
		if err != nil {
			s.log.Error("failed to load the key for hashing values; hashes will not match those of other runs",
				"error", err, "hint", "make --data-dir readable and writable, then restart Parallax")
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
	if cfg.User != "" {
		// Never put the password on the command line. Without a password file,
		// diagnose takes it from the environment or prompts for it.
		flags = append(flags, "--user="+cfg.User)
	}
	if cfg.PasswordFile != "" {
		flags = append(flags, "--password-file="+cfg.PasswordFile)
	}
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
	r.startTask(ctx, func(ctx context.Context) error {
		return r.server.divergenceDetector.EmitEvents(ctx, r.writeEvent)
	})
	r.startTask(ctx, func(ctx context.Context) error {
		return r.server.divergenceDetector.GuaranteeChecker().EmitEvents(ctx, r.writeViolation)
	})

	r.eventLog.ReopenOutput()
	r.startTask(ctx, func(ctx context.Context) error {
		return r.eventLog.StreamTo(ctx, r.output, r.logEventOutputHealthChange)
	})

	r.startTask(ctx, r.eventLog.Run)
}

// logDataDirHealthChange logs that saving the divergence log in the data
// directory has started to fail or, if err is nil, that it works again.
func (r *recorder) logDataDirHealthChange(err error) {
	log, dataDir := r.server.log, r.server.cfg.DataDir
	if err == nil {
		log.Info("resumed saving the divergence log to the data directory", "path", dataDir)
		return
	}
	log.Error("failed to save the divergence log to the data directory; keeping events in memory and retrying",
		"path", dataDir, "error", err)
}

// logEventOutputHealthChange records and logs that writing events to the output
// has started to fail or, if err is nil, that it works again.
func (r *recorder) logEventOutputHealthChange(err error) {
	r.outputFailing.Store(err != nil)
	log, path := r.server.log, cmp.Or(r.server.cfg.DivergenceLog, "stdout")
	if err == nil {
		log.Info("resumed writing the divergence log", "path", path)
		return
	}
	log.Error("failed to write the divergence log; buffering events and retrying", "path", path, "error", err,
		"hint", "check the file's permissions and free disk space, or the process that reads stdout")
}

// startTask runs task in the background and restarts it if it panics. The stop
// method stops tasks one at a time, in the order in which they were started.
func (r *recorder) startTask(ctx context.Context, task func(context.Context) error) {
	ctx, cancel := context.WithCancel(ctx)
	result := make(chan error, 1)
	go func() { result <- r.server.divergenceDetector.Guard().Supervise(ctx, task) }()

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
	rendered := r.renderer.EventReport(event, status.Members(r.server.members))
	r.server.divergenceDetector.Incident().MarkReported(event.Keys[:incidentlog.NumListedKeys(rendered)])

	state, err := json.Marshal(event.State())
	if err != nil {
		r.server.log.Error("failed to encode the incident state", "error", err)
	}
	r.eventLog.Append(incidentlog.LineEncoder(rendered), state)
	r.logEvent(rendered)
}

// writeViolation writes a violation to the output of the divergence log, and
// repeats it in the operational log. The line is neither saved nor served over
// HTTP, because clients can provoke violations, and must not be able to
// displace the record of an incident.
func (r *recorder) writeViolation(event guarantee.ViolationEvent) {
	members := r.server.members
	rendered := r.renderer.ViolationEvent(event, members.View().ClusterID, status.Members(members))
	r.eventLog.AppendStreamOnly(incidentlog.LineEncoder(rendered))

	level := slog.LevelError
	if event.Reason == guarantee.ReasonEarlyProgressNotification {
		level = slog.LevelInfo
	}
	r.server.log.Log(context.Background(), level, "etcd violated an API guarantee",
		"cluster", cmp.Or(rendered.Cluster.Name, rendered.Cluster.ID),
		"guarantee", string(event.Guarantee), "reason", string(event.Reason), "count", event.TotalViolations,
		"summary", rendered.Violation.Message, "next_command", rendered.NextCommand)
}

// logEvent repeats the important parts of an event in the operational log.
func (r *recorder) logEvent(event *report.Report) {
	if event.Event != report.EventUpdated {
		clear(r.loggedDivergences)
	}

	log, cluster := r.server.log, cmp.Or(event.Cluster.Name, event.Cluster.ID)
	switch {
	case event.Status == report.StatusDivergent:
		r.logNewDivergences(event, r.loggedDivergences)
	case event.Incident == nil:
		log.Info("full scan found all members consistent", "cluster", cluster)
	case event.Incident.Resolution == report.ResolutionAbandoned:
		log.Warn("incident abandoned because its members can no longer be compared",
			"cluster", cluster, "incident", event.Incident.ID, "summary", event.Summary)
	default:
		log.Info("incident resolved", "cluster", cluster, "incident", event.Incident.ID, "summary", event.Summary)
	}
}

// logNewDivergences logs each divergent member of an open incident, and the
// absence of a majority, unless logged shows that this has been done. It logs a
// member once more when its first divergent key becomes known, which often
// happens shortly after the member is found to diverge.
func (r *recorder) logNewDivergences(event *report.Report, logged map[loggedDivergence]bool) {
	log := r.server.log.With("cluster", cmp.Or(event.Cluster.Name, event.Cluster.ID))
	markIfNew := func(memberID string) bool {
		f := loggedDivergence{memberID, firstDivergentKey(event, memberID) != ""}
		isNew := !logged[f]
		logged[f] = true
		logged[loggedDivergence{memberID: memberID}] = true
		return isNew
	}
	appendCommonFields := func(fields []any, memberID string) []any {
		if key := firstDivergentKey(event, memberID); key != "" {
			fields = append(fields, "example_key", key)
		}
		return append(fields, "incident", event.Incident.ID,
			"since", event.Incident.OpenedAt.UTC().Format(time.RFC3339), "next_command", event.NextCommand)
	}

	var conflicting []string
	for _, m := range event.Members {
		if m.Status == report.MemberConflicting {
			conflicting = append(conflicting, m.DisplayName())
		}
		if m.Status == report.MemberDivergent && markIfNew(m.ID) {
			log.Error("etcd member has diverged from the majority", appendCommonFields(memberFields(m), m.ID)...)
		}
	}
	if event.HasNotice(report.CodeNoMajority) && markIfNew("") {
		fields := []any{"members", strings.Join(conflicting, ",")}
		log.Error("etcd members have different data and there is no majority", appendCommonFields(fields, "")...)
	}
}

// memberFields returns the log fields that identify a divergent member and give
// its nonzero counts.
func memberFields(m report.Member) []any {
	fields := []any{"member", m.DisplayName(), "member_id", m.ID}
	add := func(name string, count int64) {
		if count != 0 {
			fields = append(fields, name, count)
		}
	}
	add("missing_keys", m.DifferenceCounts.MissingKeys)
	add("changed_keys", m.DifferenceCounts.KeyContentMismatches)
	add("extra_keys", m.DifferenceCounts.ExtraKeys)
	add("key_revision_mismatches", m.DifferenceCounts.KeyRevisionMismatches)
	add("revision_offset", m.RevisionOffset)
	add("lease_mismatches", m.DifferenceCounts.LeaseSetMismatches)
	add("member_list_mismatches", m.DifferenceCounts.MemberListMismatches)
	return fields
}

// firstDivergentKey returns a key that the event lists as differing on a
// member, or a key without a majority if memberID is empty. It returns "" if
// there is none.
func firstDivergentKey(event *report.Report, memberID string) string {
	for _, d := range event.Differences {
		if d.Type.IsKey() &&
			(slices.Contains(d.DivergentMemberIDs, memberID) || memberID == "" && len(d.DivergentMemberIDs) == 0) {
			return d.Key
		}
	}
	return ""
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

	// If the incident is still open, log its divergent members again, so that the
	// operational log of this process can be understood without the previous one.
	var event report.Report
	if state.IsOpen && json.Unmarshal(line, &event) == nil && event.Incident != nil {
		r.server.log.Warn("resuming an incident that was open when Parallax last stopped",
			"incident", event.Incident.ID)
		r.logNewDivergences(&event, map[loggedDivergence]bool{})
	}
	r.server.divergenceDetector.Incident().Restore(state, time.Now())
}

func (r *recorder) logDamagedState(err error) {
	r.server.log.Error("saved incident state is damaged; starting without it",
		"path", r.server.cfg.DataDir, "error", err)
}

// incidentStatus renders the current state of the incident.
func (r *recorder) incidentStatus(members []report.Member) *report.Report {
	return r.renderer.StatusReport(r.server.divergenceDetector.Incident().Status(time.Now()), members)
}

// divergentKeysJSON yields one line of JSON for each divergent key.
func (r *recorder) divergentKeysJSON() iter.Seq[[]byte] {
	return r.renderer.KeysJSON(r.server.divergenceDetector.Incident().DivergentKeys())
}

// describeLogLocation returns a sentence for the status API that states whether
// the divergence log is stored in dataDir or only in memory.
func (r *recorder) describeLogLocation(dataDir string) string {
	if err := r.eventLog.Err(); err != nil {
		return "The divergence log is kept in memory only because it cannot be saved: " + err.Error() + "."
	}
	if dataDir == "" {
		return "The divergence log is kept in memory only because --data-dir is not set."
	}
	return "The latest event of the divergence log is saved in " + dataDir + "."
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
			"Whether Parallax can save incidents in --data-dir (1) or not (0); always 1 if --data-dir is not set.",
			func() bool { return r.eventLog.Err() == nil }),
	}
}
