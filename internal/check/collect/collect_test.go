package collect

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/tlsreload"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

// runCollect runs "parallax collect". If the command fails without printing
// anything, it returns the error message as the output.
func runCollect(t *testing.T, args ...string) (exitCode int, output string) {
	t.Helper()
	var out strings.Builder
	// A --wait flag in args overrides this default.
	args = append([]string{"--wait=1m"}, args...)
	err := clitest.Execute(t.Context(), Command(etcdclient.System{}, &out, io.Discard), args...)
	if out.Len() == 0 && err != nil {
		out.WriteString(err.Error())
	}
	return clitest.ExitCode(err), out.String()
}

const initialSnapshotPrefix = "database of "

// startClusterWithSnapshots starts three fake members that serve placeholder
// snapshots.
func startClusterWithSnapshots(t *testing.T) *membertest.Cluster {
	c := clitest.StartCluster(t)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.SnapshotData = []byte(initialSnapshotPrefix + m.URL) })
	}
	return c
}

// checkHasInitialSnapshots verifies that the bundle in dir has the snapshots
// that the three members of startClusterWithSnapshots served when they started.
func checkHasInitialSnapshots(t *testing.T, dir string) {
	t.Helper()
	snapshots := clitest.ReadSnapshots(t, dir)
	wasReplaced := func(content string) bool { return !strings.HasPrefix(content, initialSnapshotPrefix) }
	if len(snapshots) != 3 || slices.ContainsFunc(snapshots, wasReplaced) {
		t.Errorf("snapshots = %q, want the initial snapshot of all three members", snapshots)
	}
}

// serveSnapshot makes a fake member serve a valid snapshot with these contents.
func serveSnapshot(t *testing.T, m *membertest.Member, contents snapshottest.Contents) {
	t.Helper()
	contents.OmitChecksum = true // The member appends the checksum itself.
	db, err := os.ReadFile(clitest.WriteSnapshot(t, "db", contents))
	if err != nil {
		t.Fatal(err)
	}
	m.Update(func(m *membertest.Member) { m.SnapshotData = db })
}

func readManifest(t *testing.T, dir string) (bundle.Manifest, error) {
	t.Helper()
	root, err := os.OpenRoot(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	return bundle.ReadManifest(root)
}

// createEmptyBundle creates a bundle that lists no files, and returns its path.
func createEmptyBundle(t *testing.T) string {
	b, err := bundle.Open(t.TempDir(), "1")
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if err := b.SaveManifest(); err != nil {
		t.Fatal(err)
	}
	return b.Path
}

// "parallax collect" calls the same read-only RPCs as "parallax check", plus
// Snapshot, which check must not call (the read-only access guarantee).
func TestCollect_CallsOnlyReadRPCsAndSnapshot(t *testing.T) {
	t.Parallel()
	c := startClusterWithSnapshots(t)
	calledMethods := func() []string {
		var methods []string
		for _, m := range c.Members {
			m.Update(func(m *membertest.Member) {
				for method := range m.CallCounts {
					methods = append(methods, method)
				}
			})
		}
		return methods
	}

	code, out := clitest.Run(t, CheckCommand, "--endpoints", c.URLs()[0])
	if code != 0 || slices.Contains(calledMethods(), pb.Maintenance_Snapshot_FullMethodName) {
		t.Errorf("check exited with %d after calling %q, want 0 and no Snapshot call:\n%s", code, calledMethods(), out)
	}

	runCollect(t, "--endpoints", c.URLs()[0], t.TempDir())
	allowed := []string{
		grpc_health_v1.Health_Check_FullMethodName,
		pb.KV_Range_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName,
	}
	for _, method := range calledMethods() {
		if !slices.Contains(allowed, method) {
			t.Errorf("unexpected call of %s", method)
		}
	}
	if !slices.Contains(calledMethods(), pb.Maintenance_Snapshot_FullMethodName) {
		t.Error("no snapshot was requested")
	}
}

// A bundle contains all secrets of the cluster, so other users must not be able
// to read it (the confidentiality guarantee).
func TestCollect_FilesAreReadableOnlyByOwner(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), filepath.Join(t.TempDir(), "evidence")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	runCollect(t, "--endpoints", c.URLs()[0], dir)

	numFiles := 0
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		want := fs.FileMode(0o600)
		if entry.IsDir() {
			want = 0o700
		} else {
			numFiles++
		}
		if got := info.Mode().Perm(); got != want {
			t.Errorf("%s has mode %o, want %o", path, got, want)
		}
		return nil
	})
	if err != nil || numFiles < 10 {
		t.Errorf("found %d files with error %v, want at least 10", numFiles, err)
	}
}

func TestCollect_SecondRunAddsOnlyPreviouslyUnreachableMember(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	c.Members[2].Stop()
	code, out := runCollect(t, "--endpoints", c.URLs()[0], "--wait", "1s", dir)
	lines := strings.Split(strings.TrimSpace(out), "\n")
	lastLine := lines[len(lines)-1]
	if code != 3 || !strings.HasPrefix(lastLine, "INCONCLUSIVE: ") || !strings.Contains(lastLine, "all files of C") ||
		strings.Contains(out, "earlier run") ||
		len(clitest.ReadSnapshots(t, dir)) != 2 {
		t.Errorf("exit code %d, want 3 with two snapshots and C reported as missing:\n%s", code, out)
	}

	c.Members[0].Update(func(m *membertest.Member) { m.SnapshotData = []byte("after the repair") })
	c.Members[2].Restart(t)
	_, out = runCollect(t, "--endpoints", c.URLs()[0], "--output=json", dir)
	checkHasInitialSnapshots(t, dir)
	if r := reporttest.Decode(t, out); !r.HasNotice(report.CodeBundleResumed) || len(r.Snapshots) != 3 {
		t.Errorf("want three snapshots and a warning that some are older:\n%s", out)
	}
}

// The status is that of the saved check, but never consistent while files are
// missing. The report must not reveal the unredacted keys in the bundle.
func TestCollect_StatusReflectsCheckAndMissingFiles(t *testing.T) {
	t.Parallel()
	for want, c := range map[report.Status]*membertest.Cluster{
		report.StatusInconclusive: startClusterWithSnapshots(t),
		report.StatusDivergent:    clitest.StartClusterWithSecrets(t),
	} {
		c.Members[0].Update(func(m *membertest.Member) {
			m.MutateResponse = func(resp any) {
				if chunk, ok := resp.(*pb.SnapshotResponse); ok {
					chunk.Blob = []byte("corrupt")
				}
			}
		})
		code, out := runCollect(t, "--endpoints", c.URLs()[0], "--output=json", t.TempDir())
		r := reporttest.Decode(t, out)
		if code != 3 || r.Status != want || !r.HasNotice(report.CodeFileNotCollected) || r.Bundle.AllFilesCollected ||
			!slices.Contains(r.Bundle.MissingFiles, "A-1/snapshot.db") || strings.Contains(out, "token-") {
			t.Errorf("exit code %d, want 3, the status %s and missing files:\n%s", code, want, out)
		}
	}
}

// The exit code shows whether the bundle is complete, not whether the members agree.
func TestCollect_CompleteBundleSucceedsWithStatusOfCheck(t *testing.T) {
	t.Parallel()
	for want, c := range map[report.Status]*membertest.Cluster{
		report.StatusConsistent: startClusterWithSnapshots(t),
		report.StatusDivergent:  clitest.StartCluster(t, 5),
	} {
		code, out := runCollect(t, "--endpoints", c.URLs()[0], "--output=json", t.TempDir())
		if r := reporttest.Decode(t, out); code != 0 || r.Status != want || !r.Bundle.AllFilesCollected {
			t.Errorf("exit code %d, want 0, the status %s and a complete bundle:\n%s", code, want, out)
		}
	}
}

func TestCollect_PrintsJSONReportIfClusterIsUnreachable(t *testing.T) {
	t.Parallel()
	code, out := runCollect(t, "--endpoints=127.0.0.1:1", "--wait=10ms", "--output=json", t.TempDir())
	if r := reporttest.Decode(t, out); code != 3 || !r.HasNotice(report.CodeConnectionFailed) {
		t.Errorf("exit code %d, want 3 and a connection failure:\n%s", code, out)
	}
}

// A file that was deleted is fetched again, even though the manifest lists it
// as collected.
func TestCollect_FetchesDeletedSnapshotAgain(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	runCollect(t, "--endpoints", c.URLs()[0], dir)
	if err := os.Remove(filepath.Join(dir, "A-1", bundle.SnapshotFileName)); err != nil {
		t.Fatal(err)
	}

	_, out := runCollect(t, "--endpoints", c.URLs()[0], dir)
	if len(clitest.ReadSnapshots(t, dir)) != 3 {
		t.Errorf("the snapshot of A was not fetched again:\n%s", out)
	}
}

// The command can be killed after it has written a file but before it has
// updated the manifest. The next run must not overwrite a snapshot from before
// a repair with one from after it.
func TestCollect_KeepsFilesNotYetRecordedInManifest(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	runCollect(t, "--endpoints", c.URLs()[0], dir)

	const pendingReason = "pending"
	b, err := bundle.Open(dir, "64")
	if err != nil {
		t.Fatal(err)
	}
	for _, entry := range b.Files {
		entry.MissingReason = pendingReason
	}
	err = b.SaveManifest()
	b.Close()
	if err != nil {
		t.Fatal(err)
	}

	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.SnapshotData = []byte("after the repair") })
	}
	runCollect(t, "--endpoints", c.URLs()[0], dir)

	checkHasInitialSnapshots(t, dir)
	manifest, err := readManifest(t, dir)
	isPending := func(entry *bundle.Entry) bool { return entry.MissingReason == pendingReason }
	if err != nil || slices.ContainsFunc(manifest.Files, isPending) {
		t.Errorf("manifest = %+v with error %v, want no pending entries", manifest.Files, err)
	}
}

// "parallax check-snapshot" compares the snapshots in a bundle. It is inconclusive
// if there are none, or if one no longer matches the manifest.
func TestCheckBundle_ComparesUnmodifiedSnapshots(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	for _, m := range c.Members {
		serveSnapshot(t, m, snapshottest.Contents{Records: clitest.BaseRecords()})
	}

	code, out := clitest.Run(t, CheckSnapshotCommand, createEmptyBundle(t))
	if code != 3 || !strings.Contains(out, "at least two readable snapshots") {
		t.Errorf("empty bundle: exit code %d, want 3 and nothing to compare:\n%s", code, out)
	}

	runCollect(t, "--endpoints", c.URLs()[0], dir)
	code, out = clitest.Run(t, CheckSnapshotCommand, dir)
	if code != 0 || !strings.Contains(out, "10 keys across 3 snapshots") {
		t.Errorf("exit code %d, want 0 with three files compared:\n%s", code, out)
	}
	if code, _ := clitest.Run(t, CheckSnapshotCommand, dir, "--changes"); code != 2 {
		t.Errorf("--changes with a bundle: exit code %d, want 2", code)
	}

	replacement := clitest.WriteSnapshot(t, "db",
		snapshottest.Contents{Records: clitest.BaseRecords(clitest.KeyValueAt("/new", "", 12))})
	if err := os.Rename(replacement, filepath.Join(dir, "B-2", bundle.SnapshotFileName)); err != nil {
		t.Fatal(err)
	}
	code, out = clitest.Run(t, CheckSnapshotCommand, dir)
	if code != 3 || !strings.Contains(out, "B-2/snapshot.db has been modified since") {
		t.Errorf("replaced snapshot: exit code %d, want 3 and the file reported as modified:\n%s", code, out)
	}
}

// If a member skipped the last write, its snapshot matches the others up to its
// own revision. The bundle must still not be reported as consistent.
func TestCheckBundle_InconclusiveIfLiveMembersDiverged(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 7), t.TempDir()
	for i, m := range c.Members {
		records := clitest.BaseRecords(clitest.KeyValueAt("/k2", "", 12))
		if i == 2 {
			records = clitest.BaseRecords()
		}
		serveSnapshot(t, m, snapshottest.Contents{Records: records})
	}

	runCollect(t, "--endpoints", c.URLs()[0], dir)
	code, out := clitest.Run(t, CheckSnapshotCommand, dir)
	for _, want := range []string{
		"no differences were found in 11 keys across 3 snapshots",
		"the live members were divergent",
		`run "parallax check"`,
		"C ends at revision 11.\n",
	} {
		if code != 3 || !strings.Contains(out, want) {
			t.Errorf("exit code %d, want 3 and %q in:\n%s", code, want, out)
		}
	}
}

// Snapshots that contain the same raft log entries but end at different
// revisions prove that a member skipped an entry, even in an idle cluster. They
// prove nothing if a member restarted during collection, because the cluster
// may have been restored between the snapshots.
func TestCheckBundle_UsesLogPositionsToConfirmSkippedEntry(t *testing.T) {
	t.Parallel()
	const unconfirmed = "unconfirmed missing_key /k2 on A"
	for name, tc := range map[string]struct {
		// appliedIndex is reported by all members before their snapshots.
		appliedIndex  uint64
		restartMember bool
		wantCode      int
		wantOutput    string
	}{
		"applied index equals the consistent index": {
			appliedIndex: 20,
			wantCode:     1,
			wantOutput:   "revision_offset on A",
		},
		"applied index is below the consistent index": {appliedIndex: 19, wantCode: 3, wantOutput: unconfirmed},
		"applied index is above the consistent index": {
			appliedIndex: 25, wantCode: 1, wantOutput: "revision_offset on A",
		},
		"a member restarts during collection": {
			appliedIndex: 20, restartMember: true, wantCode: 3, wantOutput: unconfirmed,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, dir := clitest.StartCluster(t), t.TempDir()
			for i, m := range c.Members {
				contents := snapshottest.Contents{
					Records:      clitest.BaseRecords(clitest.KeyValueAt("/k2", "", 12)),
					MemberIDs:    []string{"1", "2", "3"},
					ExtraEntries: snapshottest.ConsistentIndexEntries(20),
				}
				if i == 0 {
					contents.Records = clitest.BaseRecords()
				}
				serveSnapshot(t, m, contents)
				m.Update(func(m *membertest.Member) { m.AppliedIndex, m.RaftIndex = tc.appliedIndex, tc.appliedIndex })
			}
			if tc.restartMember {
				var once sync.Once
				c.Members[2].Update(func(m *membertest.Member) {
					m.MutateResponse = func(resp any) {
						if _, ok := resp.(*pb.SnapshotResponse); ok {
							once.Do(func() { c.Members[0].Restart(t) })
						}
					}
				})
			}

			runCollect(t, "--endpoints", c.URLs()[0], dir)
			code, out := clitest.Run(t, CheckSnapshotCommand, dir, "-ojson")
			if code != tc.wantCode {
				t.Errorf("exit code %d, want %d:\n%s", code, tc.wantCode, out)
			}
			got := reporttest.Decode(t, out)
			reporttest.ExpectFacts(t, got, tc.wantOutput)
			if code == 1 {
				reporttest.ExpectFacts(t, got, "missing_key /k2 on A")
			}
		})
	}
}

// The directory must be recognized as a bundle even if the command is
// interrupted before it has collected any file.
func TestCollect_WritesManifestWhenInterruptedImmediately(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	c.Members[2].Stop()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	var out strings.Builder
	stderr := &clitest.OutputTrigger{Substring: "(--wait)", Action: cancel}
	_ = clitest.Execute(ctx, Command(etcdclient.System{}, &out, stderr),
		"--endpoints", c.URLs()[0], "--wait", "1m", dir)

	manifest, err := readManifest(t, dir)
	if err != nil || len(manifest.Files) < 10 || !strings.Contains(out.String(), "The collection was interrupted.") {
		t.Errorf("the manifest has %d files with error %v, want at least 10 and an interrupted run:\n%s",
			len(manifest.Files), err, &out)
	}
}

func TestCollect_DiscardsSnapshotWithWrongChecksum(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	c.Members[1].Update(func(m *membertest.Member) {
		m.MutateResponse = func(resp any) {
			if chunk, ok := resp.(*pb.SnapshotResponse); ok && strings.HasPrefix(string(chunk.GetBlob()), "data") {
				chunk.Blob = []byte("DATA")
			}
		}
	})

	code, out := runCollect(t, "--endpoints", c.URLs()[0], dir)
	want := "/snapshot.db: the snapshot received from " + c.URLs()[1] + " does not match its checksum"
	if code != 3 || !strings.Contains(out, want) || len(clitest.ReadSnapshots(t, dir)) != 2 {
		t.Errorf("exit code %d, want 3, two snapshots and %q in:\n%s", code, want, out)
	}
}

func TestCollect_RejectsUnsuitableDirectory(t *testing.T) {
	t.Parallel()
	c, otherCluster, dir := startClusterWithSnapshots(t), startClusterWithSnapshots(t), t.TempDir()
	for _, m := range otherCluster.Members {
		m.Update(func(m *membertest.Member) { m.ClusterID = 200 })
	}
	runCollect(t, "--endpoints", c.URLs()[0], dir)
	code, out := runCollect(t, "--endpoints", otherCluster.URLs()[0], dir)
	if code != 2 || !strings.Contains(out, "holds a bundle from cluster") {
		t.Errorf("bundle of another cluster: exit code %d, want a usage error:\n%s", code, out)
	}

	unrelatedDir := t.TempDir()
	err := errors.Join(
		os.WriteFile(filepath.Join(unrelatedDir, "thesis.doc"), nil, 0o600),
		os.Chmod(unrelatedDir, 0o755),
	)
	if err != nil {
		t.Fatal(err)
	}
	code, out = runCollect(t, "--endpoints", c.URLs()[0], unrelatedDir)
	if code != 2 || !strings.Contains(out, "is not empty and is not a diagnostic bundle") {
		t.Errorf("directory with unrelated files: exit code %d, want a usage error:\n%s", code, out)
	}
	if info, err := os.Stat(unrelatedDir); err != nil || info.Mode().Perm() != 0o755 {
		t.Errorf("the rejected directory has mode %v with error %v, want it unchanged", info.Mode(), err)
	}

	if code, out := runCollect(t); code != 2 || !strings.Contains(out, "parallax collect DIR") {
		t.Errorf("no directory: exit code %d, want a usage error:\n%s", code, out)
	}
}

func TestCollect_AuthenticatesSnapshotRequests(t *testing.T) {
	t.Parallel()
	c, dir := startClusterWithSnapshots(t), t.TempDir()
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.User, m.Password = "root", "hunter2" })
	}
	passwordFile := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(passwordFile, []byte("hunter2\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	_, out := runCollect(t, "--endpoints", c.URLs()[0], "--user", "root", "--password-file", passwordFile, dir)
	if got := len(clitest.ReadSnapshots(t, dir)); got != 3 {
		t.Errorf("got %d snapshots, want 3:\n%s", got, out)
	}
}

func TestCollect_ReadsAdminURLFromEnvironment(t *testing.T) {
	t.Parallel()
	adminServer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "{}\n")
	}))
	defer adminServer.Close()

	dir := t.TempDir()
	system := etcdclient.System{Environ: []string{"PARALLAX_LISTEN_ADMIN_URLS=" + adminServer.URL}}
	runErr := clitest.Execute(t.Context(), Command(system, io.Discard, io.Discard),
		"--endpoints", startClusterWithSnapshots(t).URLs()[0], dir)
	if _, err := os.Stat(filepath.Join(dir, "divergence-log.jsonl")); err != nil {
		t.Errorf("the divergence log was not collected: %v (the command returned %v)", err, runErr)
	}
}

func TestDownload_FailsAboveSizeLimit(t *testing.T) {
	t.Parallel()
	tlsFiles, err := tlsreload.NewClient(tlsreload.ClientOptions{})
	if err != nil {
		t.Fatal(err)
	}
	for size, wantErr := range map[int]bool{64 << 20: false, 64<<20 + 1: true} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(make([]byte, size))
		}))
		from := endpoint.Endpoint{Scheme: "http", Address: server.Listener.Addr().String()}
		err := download(t.Context(), from, "/metrics", tlsFiles, io.Discard)
		server.Close()
		if (err != nil) != wantErr {
			t.Errorf("download of %d bytes: error = %v, want error: %t", size, err, wantErr)
		}
	}
}
