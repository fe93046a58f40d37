package server

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

var testCheckpoint = guarantee.DurabilityCheckpoint{
	ClusterLineageID: 1<<62 + 1,
	QuorumRevision:   700,
	RecordedKeyStates: []guarantee.CheckpointKeyState{
		{Key: []byte("<\xff>"), ReadAtRevision: 7, State: guarantee.KeyState{Version: 1}},
	},
}

func TestCheckpointFile_IsSavedPrivatelyAtShutdown(t *testing.T) {
	file := durabilityCheckpointFile{
		path: filepath.Join(t.TempDir(), "data", "durability.json"), sensitiveKeyMatcher: redact.New(nil, false),
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	file.runWriter(ctx, func() guarantee.DurabilityCheckpoint { return testCheckpoint })

	if got, err := readCheckpointFile(file.path); err != nil || !reflect.DeepEqual(got, testCheckpoint) {
		t.Errorf("readCheckpointFile() = %+v, %v; want %+v", got, err, testCheckpoint)
	}
	if info, err := os.Stat(file.path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("os.Stat() = %+v, %v; want mode 0600", info, err)
	}
}

func TestCheckpointFile_OmitsRecordsOfRedactedKeys(t *testing.T) {
	for _, key := range []string{"/registry/secrets/default/token", "/private/name"} {
		checkpoint := testCheckpoint
		checkpoint.RecordedKeyStates = []guarantee.CheckpointKeyState{{Key: []byte(key), ReadAtRevision: 6},
			{Key: []byte(key), ReadAtRevision: 7}}

		// An earlier process, with other --redact-keys, has saved the records.
		file := durabilityCheckpointFile{
			path:                filepath.Join(t.TempDir(), "durability.json"),
			sensitiveKeyMatcher: redact.New([]string{"/private/"}, false),
			lastSaved:           checkpoint,
		}
		if err := writeCheckpointFile(file.path, checkpoint); err != nil {
			t.Fatal(err)
		}
		file.save(checkpoint)

		want := guarantee.DurabilityCheckpoint{
			ClusterLineageID: checkpoint.ClusterLineageID, QuorumRevision: checkpoint.QuorumRevision,
		}
		if got, err := readCheckpointFile(file.path); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: readCheckpointFile() = %+v, %v; want %+v", key, got, err, want)
		}
	}
}

func TestReadCheckpointFile_RejectsDamage(t *testing.T) {
	path := filepath.Join(t.TempDir(), "durability.json")
	if err := writeCheckpointFile(path, testCheckpoint); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for name, damaged := range map[string][]byte{
		"truncated":    data[:len(data)/2],
		"empty object": []byte("{}"),
		"wrong digit":  bytes.Replace(data, []byte(": 700"), []byte(": 900"), 1),
	} {
		if err := os.WriteFile(path, damaged, 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := readCheckpointFile(path); err == nil {
			t.Errorf("%s: readCheckpointFile() = %+v, want an error", name, got)
		}
	}
}

func TestCheckpointFile_RetriesAndLogsFailureOnce(t *testing.T) {
	var log testkit.LogBuffer
	file := durabilityCheckpointFile{
		path:                filepath.Join(t.TempDir(), "durability.json"),
		log:                 slog.New(slog.NewTextHandler(&log, nil)),
		sensitiveKeyMatcher: redact.New(nil, false),
	}
	if err := os.Mkdir(file.path, 0o700); err != nil {
		t.Fatal(err)
	}
	file.save(testCheckpoint)
	file.save(testCheckpoint)
	if n := strings.Count(log.String(), "level=ERROR"); n != 1 {
		t.Errorf("got %d errors, want 1:\n%s", n, log.String())
	}

	if err := os.Remove(file.path); err != nil {
		t.Fatal(err)
	}
	file.save(testCheckpoint)
	if _, err := readCheckpointFile(file.path); err != nil {
		t.Errorf("the checkpoint was not saved after the failure ended: %v", err)
	}
}

func TestServer_ServesClientsWithUnusableCheckpointFile(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 1, 10)
	dataDir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dataDir, "durability.json"), 0o700); err != nil {
		t.Fatal(err)
	}
	_, clientAddr, adminAddr := startServer(t, "--endpoints="+c.Members[0].URL, "--data-dir="+dataDir)
	waitFor(t, "the rule to record the revision", func() bool {
		_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/metrics")
		return strings.Contains(body, `parallax_durability_revision{etcd_cluster="64"} 10`)
	})
	servingMemberID(t, servetest.NewKVClient(t, clientAddr))
}
