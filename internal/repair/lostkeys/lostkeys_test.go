package lostkeys

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/repair/session"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

// A fixture is a host and a cluster of fake members, named A, B and so on, with
// the IDs 1, 2 and so on.
type fixture struct {
	t       *testing.T
	model   *model
	members []*membertest.Member
	// root is the host's root directory, and tempDir its $TMPDIR.
	root, tempDir string
}

// newFixture starts a member for each of hashes, which is its HashKV. Members
// with the hash 1 serve the kept side of the script, and others the replaced
// one.
func newFixture(t *testing.T, script string, hashes ...uint32) *fixture {
	f := &fixture{t: t, model: newModel(script), root: t.TempDir(), tempDir: t.TempDir()}
	f.members = membertest.Start(t, len(hashes), 100).Members
	for i, member := range f.members {
		s := &f.model.replaced
		if hashes[i] == 1 {
			s = &f.model.kept
		}
		db, err := os.ReadFile(f.writeDatabase(filepath.Join(t.TempDir(), "db"), s))
		if err != nil {
			t.Fatal(err)
		}
		member.Update(func(m *membertest.Member) { m.SnapshotData, m.KeysHash = db, hashes[i] })
	}
	return f
}

func (f *fixture) writeDatabase(path string, s *store) string {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		f.t.Fatal(err)
	}
	return snapshottest.Write(f.t, path, snapshottest.Contents{
		Records: s.keyValues(), CompactRevision: s.compactRevision, OmitChecksum: true,
		ExtraEntries: snapshottest.ConsistentIndexEntries(10),
	})
}

// writeMemberDir writes the replaced side to dir, below the host's root
// directory, as the data of the member with the given ID.
func (f *fixture) writeMemberDir(dir string, id quorum.MemberID) string {
	dir = filepath.Join(f.root, dir)
	f.writeDatabase(filepath.Join(dir, "snap/db"), &f.model.replaced)
	writeFile(f.t, filepath.Join(dir, "wal", firstSegment), metadataFrame(id), putFrame(11, id))
	return dir
}

// run runs the command. It returns the error message if nothing was printed.
func (f *fixture) run(ctx context.Context, args ...string) (exitCode int, output string) {
	f.t.Helper()
	var out strings.Builder
	system := etcdclient.System{RootDir: f.root, Environ: []string{"TMPDIR=" + f.tempDir}}
	args = append([]string{"--wait=1m", "--data-dir=/var/lib/etcd", "--endpoints=" + f.members[0].URL}, args...)
	err := clitest.Execute(ctx, Command(system, &out, io.Discard), args...)
	if out.Len() == 0 && err != nil {
		out.WriteString(err.Error())
	}
	expectFileCount(f.t, f.tempDir, 0)
	// No outcome may lead the operator to restore the replaced member's data.
	reporttest.ExpectNoRestoreCommand(f.t, out.String())
	return clitest.ExitCode(err), strings.ReplaceAll(out.String(), f.root, "")
}

func (f *fixture) expectReport(wantCode int, args ...string) *report.Report {
	f.t.Helper()
	code, out := f.run(f.t.Context(), append(args, "-o=json")...)
	if code != wantCode {
		f.t.Fatalf("%q: exit code %d, want %d; output:\n%s", args, code, wantCode, out)
	}
	return reporttest.Decode(f.t, out)
}

func (f *fixture) expectGolden(name string, wantCode int, args ...string) {
	f.t.Helper()
	code, got := f.run(f.t.Context(), args...)
	if code != wantCode {
		f.t.Errorf("%s: exit code %d, want %d", name, code, wantCode)
	}
	path := filepath.Join("testdata", name+".txt")
	if *update {
		writeFile(f.t, path, []byte(got))
	}
	want, err := os.ReadFile(path)
	if err != nil {
		f.t.Fatal(err)
	}
	if diff := cmp.Diff(string(want), got); diff != "" {
		f.t.Errorf("%s differs; run the test with -update to accept the change (-want +got):\n%s", path, diff)
	}
}

func TestRun_ListsLostWrites(t *testing.T) {
	t.Parallel()
	// Each listed key is followed by its type, and by "?" if it is unconfirmed.
	for name, test := range map[string]struct{ script, want string }{
		"retry with another value":     {"K:a=1 R:a=2", "a different_value"},
		"retry with the same value":    {"K:a=1 b=1 R:a=1", ""},
		"other revision numbers":       {"K:a=1 b=1 b=2 c=1 c=", ""},
		"changed after the stop":       {"a=1 b=1 K:a=2 K:b= K:c=1", ""},
		"extra key":                    {"R:a=1", "a extra_key"},
		"overwritten on both":          {"a=1 R:a=2 a=3", "a overwritten_value"},
		"earlier value written again":  {"a=on a=off R:a=on", "a different_value"},
		"same value written again":     {"a=1 R:a=1 a=2", ""},
		"deletion":                     {"a=1 R:a=", "a deletion"},
		"deletion after a common one":  {"a=1 a= a=2 snapshot compact R:a=", "a deletion"},
		"deletion repeated by others":  {"a=1 R:a= K:a=", ""},
		"compacted deletion":           {"a=1 R:a= b=1 c=1 compact K:d=1", "a deletion?"},
		"compacted deletion, offset":   {"K:x=1 K:x=2 K:x= b=1 a=1 R:a= R:compact K:c=1", "a deletion?"},
		"missed write after compacted": {"b=1 compact K:a=1 b=2", ""},
		"compaction before the loss":   {"a=1 compact R:b=1", "b extra_key"},
		"compaction after the stop":    {"a=1 b=1 R:b=2 K:a=2 K:compact", "b different_value, a different_value?"},
		"earlier snapshot":             {"a=1 R:b=1 c=1 d=1 snapshot K:a=2 K:c=2 K:compact", "b extra_key"},
		"deletion that was compacted":  {"a=1 a= a=2 K:a=3 K:compact b=1 b=2 a= K:a=4", "a deletion?"},
		"write after the snapshot":     {"a=1 snapshot a=2 K:a=3 K:compact", "a different_value?"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, test.script, 1, 1, 2)
			var args []string
			if f.model.earlier != nil {
				args = append(args, "--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), f.model.earlier))
			}
			var got []string
			for _, key := range f.expectReport(min(len(test.want), 1), args...).LostKeys.Keys {
				got = append(got, fmt.Sprint(key.Key, " ", key.Type, map[bool]string{false: "?"}[key.LossConfirmed]))
			}
			if strings.Join(got, ", ") != test.want {
				t.Errorf("listed %q, want %q", got, test.want)
			}
		})
	}
}

func TestRun_NeverChoosesDivergentMemberAsReference(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "K:a=1 R:a=2", 2, 2, 1, 1, 1)
	f.expectGolden("two-divergent-members", 2)
	for id, wantCode := range map[string]int{"1": 1, "2": 1, "3": 0} {
		r := f.expectReport(wantCode, "--id="+id)
		if got := r.LostKeys.ReferenceMemberID; got == id || got < "3" || !r.HasNotice(report.CodeOtherMemberDiffers) {
			t.Errorf("--id=%s: the reference is %s and the warnings are %v", id, got, r.Warnings)
		}
	}
}

func TestRun_RequiresKeepFlagWithoutMajority(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "K:a=1 R:a=2", 2, 1, 3)
	f.expectGolden("no-majority", 3, "--id=2")
	if got := f.expectReport(1, "--id=1", "--keep=B").LostKeys; got.ReferenceMemberID != "2" {
		t.Errorf("result = %+v, want B as the reference", got)
	}
	for _, keep := range []string{"A", "unknown"} {
		if code, out := f.run(t.Context(), "--id=1", "--keep="+keep); code != 2 {
			t.Errorf("--keep=%s: exit code %d, want 2; output:\n%s", keep, code, out)
		}
	}
}

func TestRun_CountsCopiesOfOneMemberAsOneVote(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "K:a=1 R:a=2", 2, 2, 1)
	f.members[1].Update(func(m *membertest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
	if r := f.expectReport(3); !r.HasNotice(report.CodeNoMajority) {
		t.Errorf("reasons = %v, want %s", r.InconclusiveReasons, report.CodeNoMajority)
	}
}

func TestRun_IgnoresEarlierSnapshotOfDivergentMember(t *testing.T) {
	t.Parallel()
	for _, script := range []string{"a=1 compact K:b=1 R:b=2", "a=1 compact R:b=1", "a=1 compact R:b=1 K:c=1 K:c=2"} {
		f := newFixture(t, script, 1, 1, 2)
		r := f.expectReport(1, "--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), &f.model.replaced))
		if !r.HasNotice(report.CodeHistoryForked) {
			t.Errorf("%s: warnings = %v, want %s", script, r.Warnings, report.CodeHistoryForked)
		}
	}
}

func TestRun_SendsOnlyReadsThatCannotCrashMember(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "R:a=1", 1, 1, 2)
	for _, member := range f.members {
		member.Update(func(m *membertest.Member) {
			m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				t.Errorf("a member received %v", req)
				return &pb.RangeResponse{}, nil
			}
		})
	}
	f.expectReport(1)
}

func TestRun_IncompleteComparisonIsInconclusive(t *testing.T) {
	t.Parallel()
	for code, prepare := range map[report.NoticeCode]func(*fixture) (args []string){
		report.CodeMemberUnreachable: func(*fixture) []string { return []string{"--id=99"} },
		report.CodeMemberNotCompared: func(f *fixture) []string {
			f.members[2].Update(func(m *membertest.Member) {
				m.MethodErrors = map[string]error{
					pb.Maintenance_Snapshot_FullMethodName: rpctypes.ErrGRPCPermissionDenied,
				}
			})
			return nil
		},
		report.CodeSnapshotDamaged: func(f *fixture) []string {
			f.members[2].Update(func(m *membertest.Member) { m.SnapshotData = m.SnapshotData[:8192] })
			return nil
		},
		report.CodeMemberLagging: func(f *fixture) []string {
			for _, member := range f.members[:2] {
				member.Update(func(m *membertest.Member) { m.AppliedIndex, m.ReadErr = 9, rpctypes.ErrGRPCTimeout })
			}
			return []string{"--wait=2s", "--keep=A,B"}
		},
	} {
		t.Run(string(code), func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, "a=1", 1, 1, 2)
			r := f.expectReport(3, append(prepare(f), "--save-values="+filepath.Join(f.root, "values"))...)
			if !r.HasNotice(code) || r.LostKeys != nil {
				t.Errorf("reasons = %v and result = %v, want %s and no result", r.InconclusiveReasons, r.LostKeys, code)
			}
			expectFileCount(t, f.root, 0)
		})
	}
}

func TestRun_LeavesNoFilesWhenInterrupted(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "R:a=1", 1, 1, 2)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	f.members[2].Update(func(m *membertest.Member) {
		m.MutateResponse = func(resp any) {
			if _, isSnapshot := resp.(*pb.SnapshotResponse); isSnapshot {
				cancel()
			}
		}
	})
	code, out := f.run(ctx, "-o=json", "--save-values="+filepath.Join(f.root, "values"))
	if code != 3 || !reporttest.Decode(t, out).HasNotice(report.CodeInterrupted) {
		t.Errorf("exit code %d, want 3 and %s; output:\n%s", code, report.CodeInterrupted, out)
	}
	expectFileCount(t, f.root, 0)
}

func TestRun_SavesEveryLostWriteForOwnerOnly(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "a=1 R:a=2 a=3 R:a= R:b=1 K:b=2 K:b=", 1, 1, 2)
	path := filepath.Join(f.root, "values")
	f.expectReport(1, "--save-values="+path)
	if code, out := f.run(t.Context(), "--save-values="+path); code != 2 {
		t.Errorf("with an existing file: exit code %d, want 2; output:\n%s", code, out)
	}

	want := `{"key":"YQ==","create_revision":2,"mod_revision":3,"version":2,"value":"Mg==","confirmed":true,` +
		`"kept":{"mod_revision":3,"value":"Mw=="}}
{"key":"YQ==","mod_revision":5,"deleted":true,"confirmed":true,"kept":{"mod_revision":3,"value":"Mw=="}}
{"key":"Yg==","create_revision":6,"mod_revision":6,"version":1,"value":"MQ==","confirmed":true,"kept":null}
`
	if got, err := os.ReadFile(path); string(got) != want {
		t.Errorf("the file contains %s (error: %v), want %s", got, err, want)
	}
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("Stat() = %v, %v; want mode 0600", info, err)
	}
	expectFileCount(t, f.root, 1)
}

func TestRun_ResultIsFinalOnlyForCleanlyStoppedMember(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "a=1", 1, 1, 2)
	stopped := f.writeMemberDir("stopped", 9)
	f.expectGolden("nothing-lost-final", 0, "--keep=A", "--file="+stopped)
	f.expectGolden("nothing-lost-live", 0, "--keep=A", "--id=3")
	for _, path := range []string{
		f.writeMemberDir("copy-of-running", 3),
		f.writeDatabase(filepath.Join(f.root, "without-wal/db"), &f.model.replaced),
	} {
		if f.expectReport(0, "--file="+path).LostKeys.IsListFinal {
			t.Errorf("the result for %s is final", path)
		}
	}
	f.expectGolden("wrong-id", 2, "--file="+stopped, "--id=3")

	writeFile(t, filepath.Join(stopped, "wal/0.tmp"))
	f.expectGolden("killed", 3, "--keep=A", "--file="+stopped)
}

func TestRun_FindsMovedDataDirectory(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "R:a=1", 1, 1, 1)
	f.expectGolden("no-divergent-member", 2)

	f.writeMemberDir("var/lib/etcd/member.9", 9)
	if got := f.expectReport(1).LostKeys; got.ReplacedMemberID != "9" || !got.IsListFinal {
		t.Errorf("result = %+v, want the final one for member 9", got)
	}

	f.writeMemberDir("var/lib/etcd/member.8", 8)
	f.expectGolden("two-moved-directories", 2)
	if got := f.expectReport(1, "--id=8").LostKeys; got.ReplacedMemberDBPath != "/var/lib/etcd/member.8/snap/db" {
		t.Errorf("result = %+v, want that of member 8", got)
	}
}

func TestRun_UsesMembersAndSnapshotOfRepair(t *testing.T) {
	t.Parallel()
	// The repair keeps only A, which is not a majority, and replaces B.
	f := newFixture(t, "a=1 R:b=1 c=1 d=1 snapshot K:a=2 K:c=2 K:compact", 1, 2)
	state, err := json.Marshal(session.PersistedState{Schema: "parallax.repair/v2", ClusterID: 100,
		Progress: repair.Progress{
			KnownMembers:     []repair.Member{{ID: 1}, {ID: 2}},
			LastMemberList:   []repair.ID{1, 2},
			MembersToReplace: []repair.ID{2},
			SnapshotDir:      f.writeDatabase(filepath.Join(f.root, "earlier.db"), f.model.earlier),
		}})
	if err != nil {
		t.Fatal(err)
	}
	statePath := filepath.Join(f.root, "state/64/state.json")
	stateDirFlag := "--state-dir=" + filepath.Join(f.root, "state")
	writeFile(t, statePath, state)
	f.writeMemberDir("var/lib/etcd/member.9", 9) // This is left from an earlier repair.
	if got := f.expectReport(1, stateDirFlag).LostKeys; got.ReplacedMemberID != "2" || len(got.Keys) != 1 {
		t.Errorf("result = %+v, want one key of member 2", got)
	}

	writeFile(t, statePath, state[:10])
	if r := f.expectReport(1, stateDirFlag, "--id=2", "--keep=A"); !r.HasNotice(report.CodeRepairStateIgnored) {
		t.Errorf("warnings = %v, want %s", r.Warnings, report.CodeRepairStateIgnored)
	}

	// The snapshot of the most recent repair remains in use after it has finished.
	if err := os.Remove(statePath); err != nil {
		t.Fatal(err)
	}
	writeFile(t, filepath.Join(f.root, "state/64/finished-20250101-000000.json"), []byte("{}"))
	writeFile(t, filepath.Join(f.root, "state/64/finished-20260101-000000.json"), state)
	if got := f.expectReport(1, stateDirFlag, "--id=2", "--keep=A").LostKeys; len(got.Keys) != 1 {
		t.Errorf("after the repair: result = %+v, want one key", got)
	}
}

func TestRun_PrintsShortRedactedAndEscapedTable(t *testing.T) {
	t.Parallel()
	script := "/deleted=1 /old=1 /updated=1 R:/deleted= R:/old=2 R:/old=3 /old=4 K:/retried=1 R:/retried=2 " +
		"R:/registry/secrets/default/name=1 R:/\x1b[2J=1 R:INCONCLUSIVE:=1"
	f := newFixture(t, script, 1, 1, 2)
	f.expectGolden("lost-keys", 1)

	script = ""
	for i := range 25 {
		script += fmt.Sprintf("/k/%02d=1 K:/k/%02[1]d=2 ", i)
	}
	f = newFixture(t, script+"R:/k/24=3 R:compact K:compact", 1, 1, 2)
	f.expectGolden("unconfirmed", 1, "--keep=A", "--id=3", "--save-values="+filepath.Join(f.root, "lost.jsonl"))
	if _, out := f.run(t.Context(), "--verbose"); !strings.Contains(out, "/k/24") {
		t.Errorf("--verbose does not list the last key:\n%s", out)
	}
}

func TestRun_DamagedWALIsInconclusive(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "a=1", 1, 1, 1)
	dir := f.writeMemberDir("var/lib/etcd/member.9", 9)
	writeFile(t, filepath.Join(dir, "wal", firstSegment), []byte("not a WAL segment"))
	if r := f.expectReport(3); !r.HasNotice(report.CodeWALNotChecked) {
		t.Errorf("reasons = %v, want %s", r.InconclusiveReasons, report.CodeWALNotChecked)
	}
}

func TestRun_DirectoryOfEarlierRepairDoesNotHideDivergentMember(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "a=1", 1, 1, 2)
	f.writeMemberDir("var/lib/etcd/member.9", 9)
	if r := f.expectReport(3); !r.HasNotice(report.CodeOtherMemberDiffers) {
		t.Errorf("reasons = %v, want %s", r.InconclusiveReasons, report.CodeOtherMemberDiffers)
	}
	f.expectReport(0, "--id=9")
}
