package server

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// startRecorder starts a recorder that discards its copy of the divergence log.
// The caller must stop it.
func startRecorder(t *testing.T, dataDir string, log *slog.Logger) *recorder {
	cfg := config.Default()
	cfg.DataDir = dataDir
	s := &server{cfg: cfg, log: log, stdout: io.Discard, registerer: prometheus.NewRegistry()}
	s.members = cluster.NewTracker(cluster.Config{})
	s.redactor = redact.New(nil, false)
	s.divergenceDetector = s.newDetector()
	r := s.newRecorder()
	r.start(t.Context())
	return r
}

// An unusable data directory must be reported, and must not prevent the
// recorder from starting.
func TestRecorder_DescribesLogLocation(t *testing.T) {
	regularFile := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(regularFile, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	for dataDir, want := range map[string]string{
		"":                                "--data-dir is not set",
		filepath.Join(t.TempDir(), "new"): "is saved in /",
		regularFile:                       "cannot be saved: ",
	} {
		r := startRecorder(t, dataDir, slog.New(slog.DiscardHandler))
		waitFor(t, "the log location for "+dataDir, func() bool {
			return strings.Contains(r.describeLogLocation(dataDir), want)
		})
		if err := r.stop(); err != nil && dataDir != regularFile {
			t.Error(err)
		}
	}
}

// The operational log must name each divergent member and its first divergent
// key, which is often found a little later. Other changes must not be logged.
func TestRecorder_LogsFirstKeyOfEachMember(t *testing.T) {
	var log testkit.LogBuffer
	dataDir := t.TempDir()
	r := startRecorder(t, dataDir, log.Logger())

	// Each finding has the form "MEMBER" or "MEMBER KEY". The member is empty
	// for a key that has no majority.
	numEvents := int64(0)
	writeEvent := func(eventType incident.EventType, findings ...string) {
		numEvents++
		now := time.Now()
		event := incident.Event{Type: eventType}
		event.Snapshot = incident.Snapshot{ClusterID: 0x64, Time: now, FirstOpenedAt: now, LastOpenedAt: now}
		if eventType == incident.EventClosed {
			event.Closure = &incident.Closure{Reason: incident.ReasonResolved, At: now}
		}
		for _, finding := range findings {
			name, key, hasKey := strings.Cut(finding, " ")
			var member incident.DivergentMember
			var minority []incident.MemberRef
			if name != "" {
				member.MemberRef = incident.MemberRef{ID: quorum.MemberID(name[1] - '0'), Name: name}
				minority = append(minority, member.MemberRef)
			}
			member.MissingKeys = numEvents // identifies the event in the log
			event.Members = append(event.Members, member)
			if hasKey {
				event.Keys = append(event.Keys, incident.DivergentKey{Key: []byte(key), Minority: minority})
			}
		}
		r.writeEvent(event)
	}

	writeEvent(incident.EventOpened, "e2")
	writeEvent(incident.EventChanged, "e2 /a")
	for range 100 {
		writeEvent(incident.EventChanged, "e2 /b")
	}
	writeEvent(incident.EventChanged, "e2 /b", "e3")
	writeEvent(incident.EventChanged, "e2 /b", "e3", " /c")
	writeEvent(incident.EventChanged, "e2")
	if err := r.stop(); err != nil {
		t.Error(err)
	}

	// After a restart, the last event of the open incident is logged again.
	r = startRecorder(t, dataDir, log.Logger())
	waitFor(t, "the last event to be repeated", func() bool { return strings.Contains(log.String(), "keys=105") })
	writeEvent(incident.EventClosed)
	if err := r.stop(); err != nil {
		t.Error(err)
	}

	const diverged = `ERROR msg="etcd member has diverged from the majority" cluster=64 `
	want := []string{
		diverged + "member=e2 member_id=2 missing_keys=1",
		diverged + "member=e2 member_id=2 missing_keys=2 example_key=/a",
		diverged + "member=e3 member_id=3 missing_keys=103",
		`ERROR msg="etcd members have different data and there is no majority" cluster=64 members="" example_key=/c`,
		`WARN msg="resuming an incident that was open when Parallax last stopped"`,
		diverged + "member=e2 member_id=2 missing_keys=105",
		`INFO msg="incident resolved" cluster=64`,
	}
	var entries []string
	for _, match := range regexp.MustCompile(`level=(.*?)( incident=|\n)`).FindAllStringSubmatch(log.String(), -1) {
		entries = append(entries, match[1])
	}
	if !slices.Equal(entries, want) {
		t.Errorf("operational log:\n%s\nwant:\n%s", strings.Join(entries, "\n"), strings.Join(want, "\n"))
	}
}

// A damaged state file is reported, restores nothing, and is replaced by the
// next event.
func TestRecorder_IgnoresDamagedState(t *testing.T) {
	withState := func(state string) string {
		return `{"schema":"` + report.Schema + `","seq":7,"line":"{}\n","state":` + state + `}`
	}
	for _, content := range []string{
		withState(`{"open":tr`),
		withState(`{"open":true,"cluster_id":"100","members":7}`),
		withState(`{"open":true,"cluster_id":"100"}`),
		withState(`null`),
	} {
		dataDir := t.TempDir()
		path := filepath.Join(dataDir, "divergence-log", "state.json")
		if err := os.Mkdir(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}

		var log testkit.LogBuffer
		r := startRecorder(t, dataDir, log.Logger())
		waitFor(t, "the damage to be reported", func() bool { return strings.Contains(log.String(), "damaged") })
		status := r.server.divergenceDetector.Incident().Status(time.Now())
		if status.IsOpen() {
			t.Errorf("an incident was restored from %s", content)
		}
		r.writeEvent(incident.Event{Type: incident.EventVerified, Snapshot: status})
		if err := r.stop(); err != nil {
			t.Error(err)
		}
		if got, err := os.ReadFile(path); err != nil || string(got) == content {
			t.Errorf("the file %s was not replaced: %v", content, err)
		}
	}
}

// The diagnose command that an event suggests must connect to the members with
// the same TLS settings as the shadow.
func TestDiagnoseTLSFlags(t *testing.T) {
	cfg := &config.Config{CACert: "/ca", Cert: "/cert", Key: "/key"}
	for scheme, want := range map[string]string{"http": "", "https": "--cacert=/ca --cert=/cert --key=/key"} {
		cfg.Endpoints = []endpoint.Endpoint{{Scheme: scheme, Address: "10.0.0.1:2379"}}
		if got := strings.Join(diagnoseTLSFlags(cfg), " "); got != want {
			t.Errorf("%s endpoint: flags = %q, want %q", scheme, got, want)
		}
	}

	cfg.Endpoints[0].Scheme = "https"
	cfg.ShadowCert, cfg.ShadowKey = "/own", "/own-key"
	const want = "--cacert=/ca --cert=/own --key=/own-key"
	if got := strings.Join(diagnoseTLSFlags(cfg), " "); got != want {
		t.Errorf("with --shadow-cert: flags = %q, want %q", got, want)
	}
}

func TestDiagnoseFlags_IncludeUserButNotPassword(t *testing.T) {
	for want, cfg := range map[string]*config.Config{
		"--user=root":                   {User: "root", Password: "hunter2"},
		"--user=root --password-file=f": {User: "root", PasswordFile: "f"},
	} {
		if got := strings.Join(diagnoseFlags(cfg), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
