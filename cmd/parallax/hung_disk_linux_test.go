package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// mountHungFS mounts a FUSE file system that never serves requests, so that
// every access below dir blocks. Calling abort makes pending and later accesses
// fail.
func mountHungFS(t *testing.T) (dir string, abort func()) {
	t.Helper()
	dir = t.TempDir()
	device, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err == nil {
		options := fmt.Sprintf("fd=%d,rootmode=40000,user_id=0,group_id=0", device.Fd())
		err = syscall.Mount("hung", dir, "fuse", 0, options)
	}
	if err != nil {
		testutil.MissingPrerequisite(t, "mounting a FUSE file system: %v", err)
	}

	abort = func() { _ = device.Close() }
	t.Cleanup(func() {
		abort()
		if err := syscall.Unmount(dir, syscall.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	return dir, abort
}

// All files that clients do not depend on are on a hung file system. Parallax
// must still serve clients, respond to probes and handle SIGHUP, and must
// notice when the blocked file operations finally return.
func TestServe_SurvivesHungFileSystem(t *testing.T) {
	t.Parallel()
	hungDir, abortHungFS := mountHungFS(t)
	hungPath := func(name string) string { return filepath.Join(hungDir, name) }
	c := startConsistentCluster(t)
	configFile := testutil.WriteFile(t, "p.yaml", "{}")
	p := startServeProcess(t, "--config="+configFile, endpointsFlag(c),
		"--state-dir="+hungPath("data"), "--divergence-log="+hungPath("log"), "--shadow-pause-file="+hungPath("pause"))

	mustReadKey(t, servetest.NewKVClient(t, p.clientAddr), grpc.WaitForReady(true))
	p.waitUntilReady(t)
	for _, blockedFile := range []string{"hash.key", hungPath("data/cluster.json"), hungPath("pause")} {
		p.waitForLog(t, blockedFile)
	}

	sendSIGHUP := func(wantLog string) {
		t.Helper()
		require.NoError(t, p.Process.Signal(syscall.SIGHUP))
		p.waitForLog(t, wantLog)
	}
	sendSIGHUP("configuration reloaded")

	// Move the configuration file to the hung file system too.
	require.NoError(t, errors.Join(os.Remove(configFile), os.Symlink(hungPath("p.yaml"), configFile)))
	sendSIGHUP("failed to reload the configuration")
	mustReadKey(t, servetest.NewKVClient(t, p.clientAddr), grpc.WaitForReady(true))

	abortHungFS()
	p.waitForLog(t, "failed to load the key for hashing values")
}

// If a file that clients depend on is on a hung file system, serve must fail
// and name the file. The exit code must not be the one for usage errors, after
// which systemd would not restart the service.
func TestServe_FailsIfRequiredFileHangs(t *testing.T) {
	t.Parallel()
	hungDir, abortHungFS := mountHungFS(t)
	defer abortHungFS()
	file := hungDir + "/p"

	for _, args := range [][]string{
		{"serve", "--config=" + file},
		{"serve", "--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + file, "--key-file=" + file},
	} {
		var stderr strings.Builder
		code := command.Run(t.Context(), args, nil, io.Discard, &stderr)
		message := stderr.String()
		assert.Equal(t, command.ExitFailure, code, "%s: %s", args, message)
		assert.Contains(t, message, file, "%s", args)
		assert.Contains(t, message, "the read timed out", "%s", args)
	}
}

// A divergent key must be reported while --state-dir hangs, whether it is found
// through client traffic or by the scanner. The server runs as a child process, so
// that a hung file operation cannot resume while the test removes its directory.
func TestServe_ReportsDivergenceWhileStateDirHangs(t *testing.T) {
	for _, clientReadsKey := range []bool{true, false} {
		t.Run(fmt.Sprint("client reads key: ", clientReadsKey), func(t *testing.T) {
			t.Parallel()
			hungDir, abortHungFS := mountHungFS(t)
			p := startServeProcess(t, endpointsFlag(etcdtest.StartDivergent(t, "/a")), "--state-dir="+hungDir)
			t.Cleanup(abortHungFS)

			kv := servetest.NewKVClient(t, p.clientAddr)
			waitFor(t, "an incident", func() bool {
				if clientReadsKey {
					mustReadDespiteDrain(t, kv, "/a")
				}
				return strings.Contains(p.stdout.String(), `"event":"opened"`)
			})

			waitFor(t, "a warning that the incident is not saved", func() bool {
				_, body := servetest.HTTPGet(t, "http://"+p.adminAddr+"/v1/status")
				return reporttest.Decode(t, body).HasNotice(report.CodeFileError) &&
					strings.Contains(body, "forget an open incident")
			})
		})
	}
}
