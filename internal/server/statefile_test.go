package server

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func TestServer_IgnoresDamagedStateFiles(t *testing.T) {
	t.Parallel()
	rewrite := func(edit func([]byte) []byte) func(string) error {
		return func(path string) error {
			data, err := os.ReadFile(path)
			return errors.Join(err, os.WriteFile(path, edit(data), 0o600))
		}
	}
	for name, damage := range map[string]func(path string) error{
		"truncated":    rewrite(func(data []byte) []byte { return data[:len(data)/2] }),
		"empty object": rewrite(func([]byte) []byte { return []byte("{}") }),
		"wrong digit": rewrite(func(data []byte) []byte {
			return bytes.Replace(data, []byte(`"cluster_id": 100`), []byte(`"cluster_id": 101`), 1)
		}),
		"no voters": func(path string) error {
			return safefile.WriteState(path, "pin", routing.ClusterPin{ClusterID: 1})
		},
		"directory": func(path string) error { return errors.Join(os.Remove(path), os.Mkdir(path, 0o700)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := etcdtest.Start(t, 1, 10)
			stateDir := t.TempDir()
			path := filepath.Join(stateDir, "cluster.json")
			pin := routing.ClusterPin{
				ClusterID: 100, Voters: []routing.Voter{{ID: 1}}, LatestRevision: 10,
				ConfiguredEndpoints: c.Endpoints(),
			}
			require.NoError(t, errors.Join(safefile.WriteState(path, "pin", pin), damage(path)))

			require.NoError(t, os.Mkdir(filepath.Join(stateDir, "durability.json"), 0o700))

			_, clientAddr, adminAddr := startServer(t, "--endpoints="+c.Members[0].URL, "--state-dir="+stateDir)
			waitFor(t, "the member to be in rotation", func() bool {
				return exclusionReason(t, adminAddr, c.Members[0]) == ""
			})
			servingMemberID(t, servetest.NewKVClient(t, clientAddr))
			_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/status")
			if !reporttest.Decode(t, body).HasNotice(report.CodeFileError) {
				t.Errorf("the status report does not mention the file:\n%s", body)
			}
			assert.Contains(t, body, "could not load "+path)
		})
	}
}

func TestStateDir_RetriesAndSavesPrivatelyAtShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log testutil.LogBuffer
		var state atomic.Uint64
		dir := newStateDir(t.TempDir(), log.Logger())
		path := dir.pathOf(pinFile)
		expectSaved := func() {
			t.Helper()
			synctest.Wait()
			if got, err := safefile.ReadState[uint64](path, pinFile.field); err != nil || got != state.Load() {
				t.Errorf("the file holds %d (error: %v), want %d", got, err, state.Load())
			}
		}
		require.NoError(t, os.Mkdir(path, 0o700))
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go dir.keepSaved(ctx, pinFile, func() any { return state.Load() }, nil)
		time.Sleep(3 * pinFile.interval)
		synctest.Wait()
		if n := strings.Count(log.String(), "level=ERROR"); n != 1 {
			t.Errorf("got %d errors, want 1:\n%s", n, log.String())
		}

		require.NoError(t, os.Remove(path))
		time.Sleep(pinFile.interval)
		expectSaved()

		state.Store(1<<63 + 1) // not representable as a float64
		cancel()
		expectSaved()
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("os.Stat() = %+v, %v; want mode 0600", info, err)
		}
	})
}

// Parallax may share its disk with etcd, so a write to etcd must not cause a write of the pin.
func TestPin_SavesRevisionOnceAMinuteOrWhenDoubled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 100)
		s := newUnstartedServer(t.TempDir(), slog.New(slog.DiscardHandler))
		s.members = cluster.NewTracker(cluster.Config{Endpoints: c.Endpoints(), DialContext: etcdtest.Dial})
		var wg sync.WaitGroup
		t.Cleanup(wg.Wait)
		s.startPinPersistence(t.Context(), &wg)
		synctest.Wait()
		assert.NoFileExists(t, s.stateDir.pathOf(pinFile), "no cluster is pinned yet")
		assert.Empty(t, s.stateDir.notices(), "a missing file is normal")

		wg.Go(func() { s.members.Run(t.Context()) })
		savedAfter := func(delay time.Duration, revision int64) routing.ClusterPin {
			c.Members[0].Update(func(m *etcdtest.Member) {
				m.Revision, m.RaftIndex, m.AppliedIndex = revision, uint64(revision), uint64(revision)
			})
			time.Sleep(delay)
			synctest.Wait()
			return testutil.Must(loadState[routing.ClusterPin](s.stateDir, pinFile))
		}
		assert.EqualValues(t, 100, savedAfter(5*time.Second, 100).LatestRevision)
		assert.EqualValues(t, 100, savedAfter(5*time.Second, 199).LatestRevision)
		assert.EqualValues(t, 200, savedAfter(5*time.Second, 200).LatestRevision)
		assert.EqualValues(t, 200, savedAfter(50*time.Second, 201).LatestRevision)
		assert.EqualValues(t, 201, savedAfter(10*time.Second, 201).LatestRevision)

		s.members.SetAvoidedMembers([]quorum.MemberID{1})
		assert.NotEmpty(t, savedAfter(time.Second, 201).AvoidedIDs, "a drain must be saved at once")
	})
}

func TestHashKey_SurvivesRestartOnlyInStateDir(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
		load := func(dir string) []byte { return newUnstartedServer(dir, slog.New(slog.DiscardHandler)).loadHashKey() }
		dir := t.TempDir()
		first := load(dir)
		assert.NotEmpty(t, first)
		assert.Equal(t, first, load(dir))
		assert.Nil(t, load(""))
	})
}

// An earlier process, with other --redact-keys, has saved the record.
func TestCheckpoint_OmitsRecordOfRedactedKey(t *testing.T) {
	for key, isKept := range map[string]bool{"<\xff>": true, "/registry/secrets/a/b": false, "/private/a": false} {
		synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
			s := newUnstartedServer(t.TempDir(), slog.New(slog.DiscardHandler))
			s.names.Redactor = redact.New([]string{"/private/"}, false)
			path := filepath.Join(s.cfg.StateDir, "durability.json")
			want := guarantee.DurabilityCheckpoint{
				ClusterLineageID: 1, QuorumRevision: 700, QuorumIndex: 800,
				Record: &guarantee.CheckpointKeyState{Key: []byte(key), ReadAtRevision: 7},
			}
			require.NoError(t, safefile.WriteState(path, "checkpoint", want))
			s.startCheckpointPersistence(t.Context(), new(sync.WaitGroup))
			synctest.Wait()

			if !isKept {
				want.Record = nil
			}
			got, err := safefile.ReadState[guarantee.DurabilityCheckpoint](path, "checkpoint")
			if err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%q: the file holds %+v (error: %v), want %+v", key, got, err, want)
			}
		})
	}
}

// The incident rarely changes, so the other files are the first to show that the disk is full.
func TestStateDir_ReportsEveryFileThatFails(t *testing.T) {
	for _, file := range stateFiles {
		t.Run(file.name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			require.NoError(t, os.MkdirAll(filepath.Join(dir, file.name, "in-the-way"), 0o700))
			_, _, adminAddr := startServer(t, "--endpoints="+etcdtest.Start(t, 3, 10).URLs()[0], "--state-dir="+dir)

			waitFor(t, "the gauge to show the failure", func() bool {
				_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/metrics")
				return regexp.MustCompile(`(?m)^parallax_state_dir_writable\S* 0$`).MatchString(body)
			})
			_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/status")
			assert.Contains(t, body, "cannot write to "+dir)
			assert.Contains(t, body, "could not load "+filepath.Join(dir, file.name))
		})
	}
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
		s.recorder.output.stdout = &events
		s.recorder.start(t.Context())
		s.recorder.stop()

		restored := s.divergenceDetector.Incident().Snapshot()
		assert.Equal(t, []quorum.MemberID{3}, restored.Avoided)
		assert.EqualValues(t, 100, restored.ClusterID)
		assert.Contains(t, events.String(), `"event":"opened"`)
	})
}
