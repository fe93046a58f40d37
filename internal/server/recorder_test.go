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
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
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
	find(divergence.ChangedKey, "/c2")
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

func TestRecorder_LogsKnownRaceOfEtcdWithoutAlerting(t *testing.T) {
	var log testutil.LogBuffer
	r := newUnstartedServer("", log.Logger()).newRecorder()
	var v guarantee.ViolationEvent
	v.Guarantee = guarantee.WatchOrder
	r.recordViolation(v)
	v.Reason = guarantee.ReasonEarlyProgressNotification
	r.recordViolation(v)
	assert.Regexp(t, "level=ERROR.*\n.*level=INFO", log.String())
}

func TestRecorder_LogsFailureAndRecoveryOfOutputOnce(t *testing.T) {
	var log testutil.LogBuffer
	r := newUnstartedServer("", log.Logger()).newRecorder()
	for _, err := range []error{nil, assert.AnError, assert.AnError, nil, nil} {
		r.onOutputResult(err)
	}
	assert.Regexp(t, "^.*failed to write.*\n.*resumed writing.*\n$", log.String())
}

func TestReload_ReopensRotatedDivergenceLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "log")
		s := newIdleProxy(t, unusedEndpointFlag, "--divergence-log="+path)
		s.recorder.start(t.Context())
		defer s.recorder.stop()
		s.recorder.recordEvent(incident.Event{Type: incident.Opened})
		synctest.Wait()

		require.NoError(t, os.Rename(path, path+".1"))
		s.reload(s.cfg, func() (*config.Config, error) { return s.cfg, nil })
		synctest.Wait()
		s.recorder.recordEvent(incident.Event{Type: incident.Resolved})
		synctest.Wait()
		assert.FileExists(t, path)
	})
}

// A damaged incident.json is reported, restores nothing, and is replaced.
func TestRecorder_RestoresOnlyIntactIncident(t *testing.T) {
	path := filepath.Join(t.TempDir(), "incident.json")
	encode := func(state any) string {
		writeErr := safefile.WriteState(path, "incident", state)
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
		"too large":     intact + strings.Repeat(" ", 1<<20),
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
				got, err := safefile.ReadState[incident.State](path, "incident")
				if err != nil || got.IsOpen() != wantOpen {
					t.Errorf("the file now holds %+v (error: %v)", got, err)
				}
			})
		})
	}
}

// Without an incident, the detector would lift the drain of a member that nobody has repaired.
func TestRecorder_KeepsDrainIfIncidentFileIsDamaged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
		s := newIdleProxy(t, unusedEndpointFlag, "--state-dir="+t.TempDir())
		require.NoError(t, os.WriteFile(s.stateDir.pathOf(incidentFile), nil, 0o600))
		s.members.RestorePin(routing.ClusterPin{
			ClusterID: 100, AvoidedIDs: []quorum.MemberID{3}, ConfiguredEndpoints: s.cfg.Endpoints,
		})
		var events testutil.LogBuffer
		s.stdout = &events
		s.recorder.start(t.Context())
		s.recorder.stop()

		restored := s.divergenceDetector.Incident().Snapshot()
		assert.Equal(t, []quorum.MemberID{3}, restored.Avoided)
		assert.EqualValues(t, 100, restored.ClusterID)
		assert.Contains(t, events.String(), `"event":"opened"`)
	})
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
	cfg.CACert, cfg.TLSServerName, cfg.InsecureSkipTLSVerify = "", "etcd", true
	const want = "--cert=/own --key=/own-key --tls-server-name=etcd --insecure-skip-tls-verify"
	if got := strings.Join(checkTLSFlags(cfg), " "); got != want {
		t.Errorf("with --shadow-cert: flags = %q, want %q", got, want)
	}
}

func TestCheckFlags_IncludeUserButNotPassword(t *testing.T) {
	for want, cfg := range map[string]*config.Config{
		"--user=root":                   {User: "root", Password: "hunter2"},
		"--user=root --password-file=f": {User: "root", PasswordFile: "f"},
		"--user=root --redact-keys=/a":  {User: "reader", PasswordFile: "f", RedactKeys: []string{"/a"}},
		"":                              {},
	} {
		if got := strings.Join(checkFlags(cfg), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
