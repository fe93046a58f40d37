package server

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

func TestClusterFile_RoundTrip(t *testing.T) {
	file := clusterIdentityFile{path: filepath.Join(t.TempDir(), "cluster.json")}
	if _, err := readClusterFile(file.path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("error for a missing file = %v, want fs.ErrNotExist", err)
	}
	want := routing.ClusterPin{ClusterID: 1<<63 + 1, Voters: []routing.Voter{{ID: 1}}, LatestRevision: 7}
	if err := file.write(want); err != nil {
		t.Fatal(err)
	}
	if got, err := readClusterFile(file.path); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("readClusterFile() = %+v, %v; want %+v", got, err, want)
	}
}

func TestServer_IgnoresDamagedClusterFile(t *testing.T) {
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
			return (&clusterIdentityFile{path: path}).write(routing.ClusterPin{ClusterID: 1})
		},
		"directory": func(path string) error { return errors.Join(os.Remove(path), os.Mkdir(path, 0o700)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := membertest.Start(t, 1, 10)
			dataDir := t.TempDir()
			file := clusterIdentityFile{path: filepath.Join(dataDir, "cluster.json")}
			pin := routing.ClusterPin{
				ClusterID: 100, Voters: []routing.Voter{{ID: 1}}, LatestRevision: 10,
				ConfiguredEndpoints: c.Endpoints(),
			}
			if err := errors.Join(file.write(pin), damage(file.path)); err != nil {
				t.Fatal(err)
			}

			_, clientAddr, adminAddr := startServer(t, "--endpoints="+c.Members[0].URL, "--data-dir="+dataDir)
			waitFor(t, "the member to be in rotation", func() bool {
				return exclusionReason(t, adminAddr, c.Members[0]) == ""
			})
			servingMemberID(t, servetest.NewKVClient(t, clientAddr))
			_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/status")
			if !reporttest.Decode(t, body).HasNotice(report.CodeClusterFileIgnored) {
				t.Errorf("the status report does not mention the file:\n%s", body)
			}
		})
	}
}

func TestShouldSavePin(t *testing.T) {
	saved := routing.ClusterPin{ClusterID: 1, LatestRevision: 100, LatestCommitIndex: 110}
	for name, tt := range map[string]struct {
		pin  routing.ClusterPin
		age  time.Duration
		want bool
	}{
		"unchanged":       {saved, time.Hour, false},
		"recent progress": {routing.ClusterPin{ClusterID: 1, LatestRevision: 150, LatestCommitIndex: 160}, 0, false},
		"older progress": {routing.ClusterPin{ClusterID: 1, LatestRevision: 150, LatestCommitIndex: 160}, time.Hour,
			true},
		"doubled revision": {routing.ClusterPin{ClusterID: 1, LatestRevision: 200, LatestCommitIndex: 210}, 0, true},
		"another cluster":  {routing.ClusterPin{ClusterID: 2, LatestRevision: 100, LatestCommitIndex: 110}, 0, true},
	} {
		if got := shouldSavePin(tt.pin, saved, time.Now().Add(-tt.age)); got != tt.want {
			t.Errorf("%s: shouldSavePin() = %v, want %v", name, got, tt.want)
		}
	}
}
