package server

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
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
	s.detector = s.newDetector()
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
		"":                                "in memory only, there is no --data-dir",
		filepath.Join(t.TempDir(), "new"): "divergence log: in /",
		regularFile:                       "in memory only: ",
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
	writeEvent := func(eventType, message string, findings ...string) {
		event := incident.Event{Schema: incident.Schema, ClusterID: "64", Type: eventType, Message: message}
		for _, finding := range findings {
			name, key, hasKey := strings.Cut(finding, " ")
			event.Members = append(event.Members, incident.MemberSummary{
				Name: name, ID: strings.Trim(name, "e"), Counts: incident.Counts{RevisionGap: -1},
			})
			if hasKey {
				event.Keys = append(event.Keys, incident.DivergentKey{Key: key, Members: strings.Fields(name)})
			}
		}
		r.writeEvent(event)
	}

	writeEvent(incident.EventOpened, "e2 is behind", "e2")
	writeEvent(incident.EventChanged, "e2 is missing /a", "e2 /a")
	for range 100 {
		writeEvent(incident.EventChanged, "e2 is missing more keys", "e2 /b")
	}
	writeEvent(incident.EventChanged, "e3 is behind, too", "e2 /b", "e3")
	writeEvent(incident.EventChanged, "no majority agrees on /c", "e2 /b", "e3", " /c")
	writeEvent(incident.EventChanged, "e2 is still behind", "e2")
	if err := r.stop(); err != nil {
		t.Error(err)
	}

	// After a restart, the last event of the open incident is logged again.
	r = startRecorder(t, dataDir, log.Logger())
	writeEvent(incident.EventClosed, "the cluster is consistent")
	if err := r.stop(); err != nil {
		t.Error(err)
	}

	var entries []string
	for _, match := range regexp.MustCompile(`level=(\w+) msg="([^"]+)`).FindAllStringSubmatch(log.String(), -1) {
		entries = append(entries, match[1]+" "+match[2])
	}
	const want = `ERROR e2 is behind
ERROR e2 is missing /a
ERROR e3 is behind, too
ERROR no majority agrees on /c
ERROR e2 is still behind
INFO the cluster is consistent`
	if got := strings.Join(entries, "\n"); got != want {
		t.Errorf("operational log:\n%s\nwant:\n%s", got, want)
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
