package server

import (
	"io"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/internal/testutil"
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
