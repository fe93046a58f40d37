package server

import (
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func newUnstartedServer(stateDir string, log *slog.Logger) *server {
	cfg := config.Default()
	cfg.StateDir = stateDir
	s := &server{cfg: cfg, log: log, stdout: io.Discard, registerer: prometheus.NewRegistry()}
	s.stateDir = newStateDir(stateDir, log)
	s.members = cluster.NewTracker(cluster.Config{})
	s.names = status.NewNamer("", s.members, redact.New(nil, false))
	s.divergenceDetector = s.newDetector()
	return s
}

// startRecorder starts a recorder that discards its copy of the divergence log.
// The caller must stop it.
func startRecorder(t *testing.T, stateDir string, log *slog.Logger) *recorder {
	s := newUnstartedServer(stateDir, log)
	r := s.newRecorder()
	s.recorder = r
	r.start(t.Context())
	return r
}

func TestRecorder_RetriesSavingIncident(t *testing.T) {
	stateDir := filepath.Join(t.TempDir(), "data")
	require.NoError(t, os.WriteFile(stateDir, nil, 0o600))
	r := startRecorder(t, stateDir, slog.New(slog.DiscardHandler))
	defer r.stop()
	waitFor(t, "the failure to be reported", func() bool { return !r.server.stateDir.isWritable() })
	require.NoError(t, os.Remove(stateDir))
	waitFor(t, "the incident to be saved", r.server.stateDir.isWritable)
}

// The operational log must name each divergent member and its first divergent
// key, which is often found a little later. Other findings must not be logged.
func TestRecorder_LogsFirstKeyOfEachMember(t *testing.T) {
	var log testutil.LogBuffer
	r := startRecorder(t, "", log.Logger())
	record := func(eventType incident.EventType, f *divergence.Finding) {
		r.recordEvent(incident.Event{Type: eventType, ClusterID: 0x64, IncidentID: "a", Finding: f})
	}
	find := func(kind divergence.Kind, key string, divergent ...quorum.MemberID) {
		groups := []divergence.Group{{Members: divergent}}
		record(incident.Found, &divergence.Finding{Kind: kind, Key: []byte(key), Divergent: divergent, Groups: groups})
	}
	record(incident.Opened, nil)
	find(divergence.RevisionOffset, "", 2)
	find(divergence.MissingKey, "/a", 2)
	find(divergence.MissingKey, "/b", 2, 3)
	find(divergence.RevisionOffset, "", 3)
	find(divergence.ChangedKey, "/c")
	record(incident.Resolved, nil)
	record(incident.Opened, nil)
	find(divergence.MissingKey, "/d", 2)
	r.stop()

	const diverged = `ERROR msg="etcd member has diverged from the majority" cluster=64 `
	want := []string{
		diverged + "member=2 member_id=2",
		diverged + "member=2 member_id=2 example_key=/a",
		diverged + "member=3 member_id=3 example_key=/b",
		`ERROR msg="etcd members have different data and there is no majority" cluster=64 members="" example_key=/c`,
		`INFO msg="incident resolved" cluster=64 incident=a`,
		diverged + "member=2 member_id=2 example_key=/d",
	}
	var entries []string
	for _, match := range regexp.MustCompile(`level=(.*?) summary=`).FindAllStringSubmatch(log.String(), -1) {
		entries = append(entries, match[1])
	}
	if !slices.Equal(entries, want) {
		t.Errorf("operational log:\n%s\nwant:\n%s", strings.Join(entries, "\n"), strings.Join(want, "\n"))
	}
}

// A damaged incident.json is reported, restores nothing, and is replaced.
func TestRecorder_RestoresOnlyIntactIncident(t *testing.T) {
	path := filepath.Join(t.TempDir(), "incident.json")
	encode := func(state any) string {
		writeErr := writeStateFile(path, "incident", state)
		content, err := os.ReadFile(path)
		require.NoError(t, errors.Join(writeErr, err))
		return string(content)
	}
	intact := encode(incident.State{ID: "770c91d2", ClusterID: 100, Suspects: []quorum.MemberID{2}})
	for name, content := range map[string]string{
		"intact":        intact,
		"empty":         "",
		"null":          "null",
		"truncated":     intact[:len(intact)/2],
		"changed digit": strings.Replace(intact, `"100"`, `"101"`, 1),
		"wrong type":    encode(map[string]any{"id": "770c91d2", "suspects": 7}),
		"too large":     intact + strings.Repeat(" ", maxStateFileSize),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
				require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
				var log testutil.LogBuffer
				r := startRecorder(t, filepath.Dir(path), log.Logger())
				r.stop()

				wantOpen := content == intact
				if got := r.server.divergenceDetector.Incident().Snapshot(); got.IsOpen() != wantOpen {
					t.Errorf("restored %+v", got)
				}
				if strings.Contains(log.String(), "failed to load the saved incident") == wantOpen {
					t.Errorf("unexpected operational log: %q", log.String())
				}
				if got, err := readStateFile[incident.State](path, "incident"); err != nil || got.IsOpen() != wantOpen {
					t.Errorf("the file now holds %+v (error: %v)", got, err)
				}
			})
		})
	}
}

// The check command that an event suggests must connect to the members with
// the same TLS settings as the shadow.
func TestCheckTLSFlags(t *testing.T) {
	cfg := &config.Config{CACert: "/ca", Cert: "/cert", Key: "/key"}
	for scheme, want := range map[string]string{"http": "", "https": "--cacert=/ca --cert=/cert --key=/key"} {
		cfg.Endpoints = []endpoint.Endpoint{{Scheme: scheme, Address: "10.0.0.1:2379"}}
		if got := strings.Join(checkTLSFlags(cfg), " "); got != want {
			t.Errorf("%s endpoint: flags = %q, want %q", scheme, got, want)
		}
	}

	cfg.Endpoints[0].Scheme = "https"
	cfg.ShadowCert, cfg.ShadowKey = "/own", "/own-key"
	const want = "--cacert=/ca --cert=/own --key=/own-key"
	if got := strings.Join(checkTLSFlags(cfg), " "); got != want {
		t.Errorf("with --shadow-cert: flags = %q, want %q", got, want)
	}
}

func TestCheckFlags_IncludeUserButNotPassword(t *testing.T) {
	for want, cfg := range map[string]*config.Config{
		"--user=root":                   {User: "root", Password: "hunter2"},
		"--user=root --password-file=f": {User: "root", PasswordFile: "f"},
	} {
		if got := strings.Join(checkFlags(cfg), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
