package security

// This file tests ordinary setups in which root does not own everything. Each setup must work,
// and must give nothing to the ordinary user.

import (
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// ownershipAdvice matches advice that could lock etcd or another service out of its files.
var ownershipAdvice = regexp.MustCompile(`chown|chmod|its owner|its mode|permissions|writable`)

// expectRun runs parallax as root, checks its exit code and output, and returns the output.
func expectRun(t *testing.T, wantCode int, wantText string, args ...string) string {
	t.Helper()
	out, code := harness.RunParallax(t, args...)
	if code != wantCode || !strings.Contains(out, wantText) {
		t.Errorf("%s: got exit code %d, want %d and %q:\n%s", args, code, wantCode, wantText, out)
	}
	if ownershipAdvice.MatchString(out) {
		t.Errorf("%s advises changing an owner or a mode:\n%s", args, out)
	}
	return out
}

func startClusterWithSecret(t *testing.T) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{Size: 1, ExtraFlags: cheapLogins})
	_, err := c.Put(t.Context(), secretKey, secretValue)
	require.NoError(t, err)
	return c
}

func mountTmpfs(t *testing.T, dir string) {
	t.Helper()
	require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=755"))
	t.Cleanup(func() { require.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })
}

// This test is not parallel, because other tests would detect its installer.
func TestInstallerFile_IsTrustedUnlessAllUsersCanModifyIt(t *testing.T) {
	requireIsolation(t)
	c := startClusterWithSecret(t)
	url := c.Members[0].ClientURL
	backup := filepath.Join(t.TempDir(), "backup.db")
	require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), backup))
	require.NoError(t, c.EnableAuth(t.Context()))
	check := append([]string{"check"}, rootFlags(t)...)
	restore := append([]string{"check-snapshot", backup, "--restore-commands", "--endpoints=" + url}, rootFlags(t)...)

	const dir = "/var/lib/rancher/rke2/server/db/etcd"
	install := func(t *testing.T, url, script string) {
		mountTmpfs(t, "/var/lib")
		require.NoError(t, shell(fmt.Sprintf(
			"umask 22; mkdir -p %[1]s; cd %[1]s; echo 'listen-client-urls: %s' >config; %s", dir, url, script)))
	}

	t.Run("owned by etcd's account", func(t *testing.T) {
		install(t, url, "chown -R 1001:1001 .; chmod -R go= .")
		expectRun(t, 0, "Using RKE2", check...)
		expectRun(t, 0, "rke2 server --cluster-reset", restore...)
	})

	for name, script := range map[string]string{
		"writable by everyone":        "chmod 666 config",
		"writable by the group users": "chgrp 100 config; chmod 664 config",
		"below a shared directory":    "chmod 777 ..",
		"in a sticky directory":       fmt.Sprintf("chmod 1777 .; chown %d config", userID),
	} {
		t.Run(name, func(t *testing.T) {
			user := startUserRelay(t, "127.0.0.1:12379", url)
			install(t, user.url, script)
			expectRun(t, 2, "is not trusted", check...)
			expectRun(t, 0, "cannot use the RKE2 configuration", restore...)
			user.assertNothingReceived(t)
		})
	}
}

func TestMetricsFile_IsWrittenSafelyInAnyDirectory(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	endpoints := "--endpoints=" + startClusterWithSecret(t).Members[0].ClientURL
	victim := testutil.WriteFile(t, "check.prom", "root's file")
	before := readTree(t, filepath.Dir(victim))
	plantLink := func(target, link string) { require.NoError(t, userCommand(t, "ln", "-s", target, link).Run()) }

	likeTmp := newDir(t, 0)
	require.NoError(t, syscall.Chmod(likeTmp, 0o1777))
	for _, dir := range []string{newDir(t, userID), likeTmp} {
		path := filepath.Join(dir, "check.prom")
		plantLink(victim, path)
		expectRun(t, 0, "INTACT", "check", endpoints, "--metrics-file="+path)
		if out, _ := run(t, userCommand(t, "cat", path)); !strings.Contains(out, `exit_code{check="check"} 0`) {
			t.Errorf("the collector reads %q, want the result", out)
		}

		plantLink(filepath.Dir(victim), dir+"/textfile")
		expectRun(t, 3, refusal, "check", endpoints, "--metrics-file="+dir+"/textfile/check.prom")
	}

	if !maps.Equal(before, readTree(t, filepath.Dir(victim))) {
		t.Error("Parallax has followed the user's link")
	}
}

func TestSave_KeepsDataFromOwnerOfParentDirectory(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	url := startClusterWithSecret(t).Members[0].ClientURL
	home := newDir(t, userID)
	victimDir := filepath.Dir(testutil.WriteFile(t, "report.json", "root's file"))
	before := readTree(t, victimDir)

	// Parallax connects after it has created the directory, and before it writes anything.
	endpoint := relayAfter(t, url, func() {
		swap := userCommand(t, "sh", "-ec", `cd "$0"; mv evidence moved; ln -s "$1" evidence`, home, victimDir)
		if out, err := swap.CombinedOutput(); err != nil {
			t.Errorf("the user could not swap the directory: %v: %s", err, out)
		}
	})
	expectRun(t, 0, "Another user could replace", "check", "--endpoints="+endpoint, "--save="+home+"/evidence")
	if !maps.Equal(before, readTree(t, victimDir)) {
		t.Error("Parallax has followed the user's link")
	}

	files, _ := filepath.Glob(home + "/moved/*")
	if len(files) != 2 {
		t.Fatalf("got the files %q, want a snapshot and the report", files)
	}
	for _, path := range files {
		if _, code := run(t, userCommand(t, "cat", path)); code == 0 {
			t.Errorf("the user can read %s", path)
		}
	}

	restore := []string{"check-snapshot", "--restore-commands", "--endpoints=" + url}
	if out := expectRun(t, 0, "Copy ", append(slices.Clone(restore), files[0])...); strings.Contains(out, "etcdutl") {
		t.Errorf("got a restore command for a file that the user can replace:\n%s", out)
	}
	safeCopy := filepath.Join(newDir(t, 0), "copy.db")
	require.NoError(t, exec.Command("cp", files[0], safeCopy).Run())
	expectRun(t, 0, "etcdutl snapshot restore "+safeCopy, append(restore, safeCopy)...)
}

// relayAfter returns a URL that leads to backendURL. It calls first before it relays anything.
func relayAfter(t *testing.T, backendURL string, first func()) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		var once sync.Once
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			once.Do(first)
			go relay(conn, conn, strings.TrimPrefix(backendURL, "http://"))
		}
	}()
	return "http://" + listener.Addr().String()
}

func TestConfig_IsAcceptedOnlyFromRealConfigMapVolume(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	url := startClusterWithSecret(t).Members[0].ClientURL

	for name, tc := range map[string]struct {
		script               string
		isWritable, isWanted bool
	}{
		"as the kubelet mounts it":   {isWanted: true},
		"writable mount":             {isWritable: true},
		"only a read-only mount":     {script: "mv ..data/config .; rm ..data"},
		"the user's ..data":          {script: fmt.Sprintf("chown -h %d ..data", userID)},
		"the user's file":            {script: fmt.Sprintf("chown %d config", userID)},
		"a file that all can modify": {script: "chmod 666 config"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := newDir(t, 0)
			mountTmpfs(t, dir)
			require.NoError(t, shell(fmt.Sprintf(`umask 22; cd %s; chmod 777 .; mkdir ..2026_01_01
				echo 'endpoints: %s' >..2026_01_01/config
				ln -s ..2026_01_01 ..data; ln -s ..data/config; %s`, dir, url, tc.script)))
			if !tc.isWritable {
				require.NoError(t, syscall.Mount("", dir, "", syscall.MS_REMOUNT|syscall.MS_BIND|syscall.MS_RDONLY, ""))
			}

			if tc.isWanted {
				expectRun(t, 0, "INTACT", "check", "--config="+dir+"/config")
			} else {
				expectRun(t, 2, refusal, "check", "--config="+dir+"/config")
			}
		})
	}
}

// The user supplies the configuration through a FIFO, which holds Parallax in its read until a
// file of root is at the same path.
func TestConfig_CannotBeSwappedBeforeItsCheck(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	c := startClusterWithSecret(t)
	require.NoError(t, c.EnableAuth(t.Context()))
	user := startUserRelay(t, "127.0.0.1:12380", c.Members[0].ClientURL)

	path := filepath.Join(newDir(t, 0), "config")
	require.NoError(t, syscall.Mkfifo(path, 0o644))
	require.NoError(t, os.Chown(path, userID, userID))
	fifo, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	_, err = fmt.Fprintln(fifo, "endpoints:", user.url)
	require.NoError(t, err)

	var out testutil.LogBuffer
	args := append([]string{"check", "--config=" + path}, rootFlags(t)...)
	cmd := exec.CommandContext(t.Context(), harness.ParallaxPath(t), args...)
	cmd.Stderr = &out
	require.NoError(t, cmd.Start())
	harness.Eventually(t, "Parallax to read the FIFO", func() bool {
		unread, err := unix.IoctlGetInt(int(fifo.Fd()), unix.TIOCINQ)
		return err == nil && unread == 0
	})
	require.NoError(t, os.Remove(path))
	require.NoError(t, os.WriteFile(path, []byte("{}"), 0o644))
	require.NoError(t, fifo.Close())

	if err := cmd.Wait(); err == nil || !strings.Contains(out.String(), "not trusted") {
		t.Errorf("got %v, want the configuration to be refused:\n%s", err, out.String())
	}
	user.assertNothingReceived(t)
}

func TestStatus_AcceptsListenersOfDynamicUser(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	const dynamicID = 63000
	dir := newDir(t, dynamicID)
	require.NoError(t, exec.Command("install", harness.ParallaxPath(t), dir+"/parallax").Run())
	adminURLs := []string{"http://127.0.0.1:13792", "unix://" + dir + "/admin.sock"}
	p, err := process.Start(process.Spec{
		Path: dir + "/parallax",
		Args: []string{
			"serve", "--endpoints=" + startClusterWithSecret(t).Members[0].ClientURL, "--cluster-name=dynamic",
			"--listen-client-urls=unix://" + dir + "/client.sock", "--state-dir=" + dir,
			"--listen-admin-urls=" + strings.Join(adminURLs, ","),
		},
		Credential: &syscall.Credential{Uid: dynamicID, Gid: dynamicID},
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, p.Kill()) })
	harness.Eventually(t, "Parallax to be ready", func() bool {
		_, err := fetch(t.Context(), dialLocally, nil, adminURLs[0]+"/readyz")
		return err == nil
	})

	for _, url := range adminURLs {
		if r, _ := harness.RunReport(t, "status", "--admin="+url); r.Cluster.Name != "dynamic" {
			t.Errorf("%s: got no status: %v", url, r.InconclusiveReasons)
		}
	}
}
