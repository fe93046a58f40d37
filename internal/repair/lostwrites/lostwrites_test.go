package lostwrites

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// A fixture is a host with the data of the replaced member 9, and a cluster of the
// fake members A and B, which have the IDs 1 and 2.
type fixture struct {
	t     *testing.T
	model *model
	// kept is A, the only member that serves a snapshot.
	kept *etcdtest.Member
	// other is B.
	other *etcdtest.Member
	// root is the host's root directory, and tempDir its $TMPDIR.
	root, tempDir string
	// memberDir holds the replaced member's data. It is the only entry of root.
	memberDir string
}

// newFixture gives each side its part of script; see [newModel].
func newFixture(t *testing.T, script string) *fixture {
	f := &fixture{t: t, model: newModel(script), root: t.TempDir(), tempDir: t.TempDir()}
	f.memberDir = f.writeMemberDir("stopped", 9)
	db, err := os.ReadFile(f.writeDatabase(filepath.Join(t.TempDir(), "db"), &f.model.kept))
	require.NoError(t, err)
	members := etcdtest.Start(t, 2, 100).Members
	f.kept, f.other = members[0], members[1]
	f.kept.Update(func(m *etcdtest.Member) { m.SnapshotData = db })
	return f
}

func (f *fixture) writeDatabase(path string, s *store) string {
	require.NoError(f.t, os.MkdirAll(filepath.Dir(path), 0o700))
	return etcdtest.WriteSnapshot(f.t, path, etcdtest.Database{
		Records: s.keyValues(), CompactRevision: s.compactRevision, OmitChecksum: true,
		ExtraEntries: etcdtest.ConsistentIndexEntries(10), MemberIDs: s.memberIDs,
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
	system := etcdclient.System{RootDir: f.root, Environ: []string{"TMPDIR=" + f.tempDir}, Dial: etcdtest.Dial}
	args = append([]string{"--wait=1m", "--file=" + f.memberDir, "--keep=A", "--endpoints=" + f.kept.URL}, args...)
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
	testutil.Golden(f.t, path, got)
}

// listedKeys returns each key with the kind of its loss, followed by "?" if the loss is unconfirmed.
func listedKeys(r *report.Report) string {
	var keys []string
	for _, key := range r.LostWrites.Keys {
		keys = append(keys, fmt.Sprint(key.Key, " ", key.Kind, map[bool]string{false: "?"}[key.LossConfirmed]))
	}
	return strings.Join(keys, ", ")
}

func TestRun_ListsLostWrites(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ script, want string }{
		"retry with another value":     {"K:b=1 K:a=1 R:a=2", "a different_value"},
		"same revision and version":    {"K:a=1 R:a=2", "a possible_damage?"},
		"the same, with another loss":  {"K:a=1 R:a=2 R:b=1", "a different_value, b extra_key"},
		"retry with the same value":    {"K:a=1 b=1 R:a=1", ""},
		"other revision numbers":       {"K:a=1 b=1 b=2 c=1 c=", ""},
		"changed after the stop":       {"a=1 b=1 K:a=2 K:b= K:c=1", ""},
		"extra key":                    {"R:a=1", "a extra_key"},
		"overwritten on both":          {"a=1 R:a=2 a=3", "a overwritten_value"},
		"earlier value written again":  {"a=on a=off R:a=on", "a different_value"},
		"same value written again":     {"a=1 R:a=1 a=2", ""},
		"deletion":                     {"a=1 R:a=", "a deletion"},
		"deletion of a leased key":     {"a=leased1 K:a=leased2 R:a=", "a possible_expiry?"},
		"lease was detached before":    {"a=leased a=1 R:a=", "a deletion"},
		"lease only on kept members":   {"a=1 R:a= K:a=leased", "a deletion"},
		"lost value that has expired":  {"a=1 R:a=leased R:a=", "a overwritten_value"},
		"deletion after a common one":  {"a=1 a= a=2 snapshot compact R:a=", "a deletion"},
		"deletion repeated by others":  {"a=1 R:a= K:a=", ""},
		"compacted deletion":           {"a=1 R:a= b=1 c=1 compact K:d=1", "a deletion?"},
		"compacted deletion, offset":   {"K:x=1 K:x=2 K:x= b=1 a=1 R:a= R:compact K:c=1", "a deletion?"},
		"missed write after compacted": {"b=1 compact K:a=1 b=2", ""},
		"compaction before the loss":   {"a=1 compact R:b=1", "b extra_key"},
		"compaction after the stop":    {"a=1 b=1 R:b=2 K:a=2 K:compact", "b different_value, a different_value?"},
		"earlier snapshot":             {"a=1 R:b=1 c=1 d=1 snapshot K:a=2 K:c=2 K:compact", "b extra_key"},
		"deletion that was compacted":  {"a=1 a= a=2 K:a=3 K:compact b=1 b=2 a= K:a=4", "a deletion?"},
		"return to an old value":       {"a=1 a=2 R:a=1 b=1 snapshot compact", "a different_value?"},
		"return, revisions behind":     {"K:x=1 K:x=2 K:x= a=1 a=2 R:a=1 R:compact", "a different_value?"},
		"compacted, then changed":      {"a=1 R:compact K:a=2", ""},
		"losses of two keys alternate": {"R:a=1 R:b=1 R:a=2", "a extra_key, b extra_key"},
		"return of a deleted key":      {"a=1 a= R:a=1 b=1 snapshot compact", "a extra_key?"},
		"deleted on both, compacted":   {"a=1 a= b=1 K:compact", ""},
		"deleted on both, but lost":    {"a=1 R:a=2 a=", "a overwritten_value"},
		"write after the snapshot":     {"a=1 snapshot a=2 K:a=3 K:compact", "a different_value?"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, test.script)
				var args []string
				if f.model.earlier != nil {
					args = append(args,
						"--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), f.model.earlier))
				}
				require.Equal(t, test.want, listedKeys(f.expectReport(min(len(test.want), 1), args...)))
			})
		})
	}
}

func TestRun_ComparesWithSnapshotFromWhichClusterWasRestored(t *testing.T) {
	t.Parallel()
	// The new cluster has the kept side's writes, and a bumped revision.
	for name, test := range map[string]struct{ script, want string }{
		"writes after the backup":   {"a=1 b=1 c=1 snapshot R:a=2 R:b=1 R:d=1", "a different_value, d extra_key"},
		"compacted deletion":        {"a=1 b=1 snapshot R:a= R:compact", "a deletion"},
		"backup of the other side":  {"K:a=1 R:a=2 snapshot", "a different_value"},
		"a later file was restored": {"a=1 snapshot b=1 R:c=1", "c extra_key?"},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, test.script)
			oldCluster := []string{"8", "9"}
			f.model.replaced.memberIDs, f.model.earlier.memberIDs = oldCluster, oldCluster
			f.memberDir = f.writeMemberDir("old-cluster", 9)
			f.kept.Update(func(m *etcdtest.Member) {
				records := append(f.model.kept.keyValues(), etcdtest.KeyValueAt("new", "1", 100))
				m.SnapshotData, m.Database = nil, etcdtest.Database{Records: records, CompactRevision: 99}
			})

			r := f.expectReport(1, "--save-values="+filepath.Join(f.root, "values"),
				"--snapshot="+f.writeDatabase(filepath.Join(f.root, "backup.db"), f.model.earlier))
			require.Equal(t, test.want, listedKeys(r), name)
			require.Equal(t, strings.HasSuffix(test.want, "?"), r.HasNotice(report.CodeDifferentClusters), name)
		})
	}
}

// A member that has missed the renewal of a key deletes the key when its old lease expires. A client
// that releases a lock leaves the same record.
func TestRun_SavesDeletionOfLeasedKeyAsPossibleExpiry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=leased1 K:a=leased2 R:a=")
		path := filepath.Join(f.root, "lost.jsonl")
		f.expectGolden("possible-expiry", 1, "--save-values="+path)

		saved, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Contains(t, string(saved), `"deleted":true,"confirmed":false`)
	})
}

func TestRun_SaysWhatBecomesOfMissingKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		newFixture(t, "K:a=1 K:b=1 K:c=1 d=1 e=1 R:compact").expectGolden("missing-keys", 1)

		_, out := newFixture(t, "a=leased R:a= R:b=1").run(t.Context())
		require.Contains(t, out, "\n1 key is missing on member 9.")
		require.Contains(t, out, "\nLOST WRITES")

		_, out = newFixture(t, "a=leased1 R:a= a=leased2").run(t.Context())
		require.NotContains(t, out, "missing", "the key was created again")
		require.Contains(t, out, "\nLOSS UNKNOWN")
	})
}

func TestRun_SaysThatItOmitsDeletedKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		newFixture(t, "a=1 a= b=1 K:compact").expectGolden("deleted-on-both", 0)
	})
}

func TestRun_RequiresFileAndAnotherMemberToKeep(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "K:a=1 R:a=2")
		if got := f.expectReport(1, "--keep=1").LostWrites; got.ReferenceMemberID != "1" ||
			got.ReplacedMemberID != "9" {
			t.Errorf("result = %+v, want a comparison of member 9 with member 1", got)
		}
		for _, arg := range []string{"--keep=", "--keep=unknown", "--file=", "--file=" + f.writeMemberDir("own", 1)} {
			if code, out := f.run(t.Context(), arg); code != 2 {
				t.Errorf("%s: exit code %d, want 2; output:\n%s", arg, code, out)
			}
		}
	})
}

func TestRun_IgnoresEarlierSnapshotOfDivergentMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, script := range []string{
			"a=1 compact K:b=1 R:b=2", "a=1 compact R:b=1", "a=1 compact R:b=1 K:c=1 K:c=2",
		} {
			f := newFixture(t, script)
			r := f.expectReport(1,
				"--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), &f.model.replaced))
			if !r.HasNotice(report.CodeHistoryForked) {
				t.Errorf("%s: warnings = %v, want %s", script, r.Warnings, report.CodeHistoryForked)
			}
		}
	})
}

func TestRun_SendsOnlyReadsThatCannotCrashMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "R:a=1")
		f.kept.Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				t.Errorf("a member received %v", req)
				return &pb.RangeResponse{}, nil
			}
		})
		f.expectReport(1)
	})
}

func TestRun_IncompleteComparisonIsInconclusive(t *testing.T) {
	t.Parallel()
	for code, prepare := range map[report.NoticeCode]func(*fixture){
		report.CodeMemberNotCompared: func(f *fixture) {
			f.kept.Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{
					pb.Maintenance_Snapshot_FullMethodName: rpctypes.ErrGRPCPermissionDenied,
				}
			})
		},
		report.CodeSnapshotDamaged: func(f *fixture) {
			f.kept.Update(func(m *etcdtest.Member) { m.SnapshotData = m.SnapshotData[:8192] })
		},
		report.CodeSnapshotUnreadable: func(f *fixture) { require.NoError(f.t, os.Remove(f.memberDir+"/snap/db")) },
		report.CodeMemberLagging: func(f *fixture) {
			f.kept.Update(func(m *etcdtest.Member) { m.AppliedIndex, m.ReadErr = 9, rpctypes.ErrGRPCTimeout })
		},
	} {
		t.Run(string(code), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, "a=1")
				prepare(f)
				r := f.expectReport(3, "--save-values="+filepath.Join(f.root, "values"))
				if !r.HasNotice(code) || r.LostWrites != nil {
					t.Errorf("reasons = %v and result = %v, want %s and no result",
						r.InconclusiveReasons, r.LostWrites, code)
				}
				expectFileCount(t, f.root, 1)
			})
		})
	}
}

func TestRun_LeavesNoFilesWhenInterrupted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "R:a=1")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.kept.Update(func(m *etcdtest.Member) {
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
		expectFileCount(t, f.root, 1)
	})
}

func TestRun_SavesEveryLostWriteForOwnerOnly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1 R:a=2 a=3 R:a= R:b=1 K:b=2 K:b=")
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
		expectFileCount(t, f.root, 2)
	})
}

func TestRun_ResultIsFinalOnlyForCleanlyStoppedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		f.expectGolden("nothing-lost-final", 0)
		for _, path := range []string{
			f.writeMemberDir("copy-of-running", 2),
			f.writeDatabase(filepath.Join(f.root, "without-wal/db"), &f.model.replaced),
		} {
			if f.expectReport(0, "--file="+path).LostWrites.IsListFinal {
				t.Errorf("the result for %s is final", path)
			}
		}

		_, out := f.run(t.Context(), "--file="+filepath.Join(f.root, "copy-of-running"))
		require.Contains(t, out, "NO LOST WRITES SO FAR: the kept members have every write that was found on B.")

		writeFile(t, filepath.Join(f.memberDir, "wal/0.tmp"))
		f.expectGolden("killed", 3)
	})
}

func TestRun_PrintsShortRedactedAndEscapedTable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		script := "/deleted=1 /old=1 /updated=1 R:/deleted= R:/old=2 R:/old=3 /old=4 K:/retried=1 R:/retried=2 " +
			"R:/registry/secrets/default/name=1 R:/\x1b[2J=1 R:INCONCLUSIVE:=1"
		f := newFixture(t, script)
		f.expectGolden("lost-writes", 1)

		script = ""
		for i := range 25 {
			script += fmt.Sprintf("/k/%02d=1 K:/k/%02[1]d=2 ", i)
		}
		f = newFixture(t, script+"R:/k/24=3 R:compact K:compact")
		f.expectGolden("unconfirmed", 1, "--save-values="+filepath.Join(f.root, "lost.jsonl"))

		newFixture(t, "a=1 b=1 R:b=2 K:a=2 K:compact").expectGolden("partly-confirmed", 1)
	})
}

func TestRun_DamagedWALIsInconclusive(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		writeFile(t, filepath.Join(f.memberDir, "wal", firstSegment), []byte("not a WAL segment"))
		if r := f.expectReport(3); !r.HasNotice(report.CodeWALNotCompared) {
			t.Errorf("reasons = %v, want %s", r.InconclusiveReasons, report.CodeWALNotCompared)
		}
	})
}

func TestRun_ReadsSeparateWAL(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		walDir := filepath.Join(f.root, "wal")
		require.NoError(t, os.Rename(filepath.Join(f.memberDir, "wal"), walDir))
		if got := f.expectReport(0, "--wal-dir="+walDir).LostWrites; !got.IsListFinal {
			t.Errorf("result = %+v, want a final one", got)
		}
	})
}

func expectFileCount(t *testing.T, dir string, want int) {
	t.Helper()
	if entries, err := os.ReadDir(dir); err != nil || len(entries) != want {
		t.Errorf("%s contains %v (error: %v), want %d files", dir, entries, err, want)
	}
}

func TestRun_DoesNotWaitForStoppedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		f.other.Stop()
		file := "--file=" + f.writeMemberDir("b", f.other.ID)
		for _, args := range [][]string{{file}, {file, "--keep=1"}, {file, "--endpoints=" + f.other.URL}} {
			startedAt := time.Now() // the time is simulated
			assert.True(t, f.expectReport(0, args...).LostWrites.IsListFinal, args)
			assert.Less(t, time.Since(startedAt), 5*time.Second, args)
		}
	})
}

// A member that still runs can acknowledge more writes, even if it is slower than the kept member.
func TestRun_DoesNotTakeSlowMemberForStopped(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		f.other.Update(func(m *etcdtest.Member) { m.HangStatus = true })
		time.AfterFunc(10*time.Second, func() { f.other.Update(func(m *etcdtest.Member) { m.HangStatus = false }) })
		assert.False(t, f.expectReport(0, "--file="+f.writeMemberDir("b", f.other.ID)).LostWrites.IsListFinal)
	})
}

func TestRun_IsInconclusiveIfNoMemberResponds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1")
		f.kept.Stop()
		code, out := f.run(t.Context(), "--wait=1s")
		require.Equal(t, 3, code)
		require.Contains(t, out, "INCONCLUSIVE: the comparison was not completed")
	})
}

func TestRun_ExplainsKeysThatMayOnlyBeOutdated(t *testing.T) {
	t.Parallel()
	for script, want := range map[string]bool{
		"a=1 b=1 K:a=2 K:b= K:c=1 K:compact":              true,
		"b=1 b=2 a=1 K:a=2 K:compact":                     true,
		"a=leased1 a= K:a=leased2 K:b=1 K:compact":        true,
		"R:z=1 K:a=0 a=1 b=1 compact":                     false, // no compaction was missed
		"R:z=1 K:a=0 a=1 b=1 K:compact":                   false, // the compaction cannot have removed z
		"a=1 K:a=2":                                       false, // there is no key to explain
		"a=1 b=1 R:b=2 K:a=2 K:compact":                   false, // a confirmed loss
		"a=1 R:b=1 c=1 K:a=2 K:a=3 K:compact":             false, // c has another revision
		"K:b=1 R:x=1 a=1 R:compact K:b=2 K:a=2 K:compact": false, // b is missing
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, script)
			o := &Options{ReplacedDatabasePath: f.memberDir, Keep: "A", MaxMemoryBytes: 1 << 30}
			flags := pflag.NewFlagSet("", pflag.ContinueOnError)
			o.Target.AddFlags(flags, etcdclient.System{RootDir: f.root, Dial: etcdtest.Dial})
			require.NoError(t, flags.Set("endpoints", f.kept.URL))
			var out strings.Builder
			_ = Run(t.Context(), o, &out, io.Discard) // the error is only the exit code
			require.Contains(t, out.String(), "Compared the history", script)
			require.Equal(t, want, strings.Contains(out.String(), "has missed a compaction"), "%s:\n%s", script, &out)
			if want {
				require.Regexp(t, `(?s)has missed a compaction.*\nKEY .*\na .*LOSS UNKNOWN`, out.String(), script)
			}
		})
	}
}

func TestRun_HintLeadsToKeysThatTableOmits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var script strings.Builder
		for i := range 25 {
			fmt.Fprintf(&script, "R:/k/%02d=1 ", i)
		}
		f := newFixture(t, script.String())
		dir := t.TempDir()
		followHint := func(args ...string) (output string) {
			_, out := f.run(t.Context(), args...)
			hint := regexp.MustCompile(`Only 20 of 25 keys are shown \(add (\S+) to list all\)`).FindStringSubmatch(out)
			require.NotNil(t, hint, out)
			require.NoError(t, os.MkdirAll(dir, 0o700))
			_, out = f.run(t.Context(), append(args, hint[1])...)
			require.Contains(t, out, "\n/k/24 ")
			return out
		}
		followHint()

		path := filepath.Join(f.root, "lost.jsonl")
		_, out := f.run(t.Context(), "--save-values="+path)
		require.Contains(t, out, "Only 20 of 25 keys are shown (the saved file has all;")
		saved, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, 25, strings.Count(string(saved), "\n"))

		// The values cannot be saved, because their directory vanishes during the download.
		f.kept.Update(func(m *etcdtest.Member) {
			m.MutateResponse = func(resp any) {
				if _, isSnapshot := resp.(*pb.SnapshotResponse); isSnapshot {
					_ = os.Remove(dir)
				}
			}
		})
		require.Contains(t, followHint("--save-values="+dir+"/lost.jsonl"), "the values were not saved")
	})
}

// "repair remove" always passes its snapshot, and has no such flag.
func TestRun_SuggestsSnapshotOnlyIfNoneWasPassed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "K:a=1 b=1 c=1 R:compact")
		_, out := f.run(t.Context())
		require.Contains(t, out, "--snapshot")

		_, out = f.run(t.Context(), "--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), &f.model.kept))
		require.Contains(t, out, "LOSS UNKNOWN")
		require.NotContains(t, out, "--snapshot")
	})
}

func TestRun_CountsNoUnconfirmedWriteAsConfirmed(t *testing.T) {
	t.Parallel()
	for script, want := range map[string]string{
		"R:a=1 R:a=2 K:b=1 K:b=2 c=1 K:compact d=1 R:a=3 R:a=4 R:a=5": `a +3 +the key`,
		"R:a=1 R:a=leased R:a=":   `a +2 +an earlier value`,
		"a=1 a=2 K:a=3 K:compact": `a +2 +unconfirmed: `,
	} {
		synctest.Test(t, func(t *testing.T) {
			_, out := newFixture(t, script).run(t.Context())
			assert.Regexp(t, "\n"+want, out, script)
		})
	}
}

// A client has put 2, the cluster was restored without a revision bump, and a client has put 3.
func TestRun_SaysThatRestoreCanLookLikeDamage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, out := newFixture(t, "a=1 R:a=2 K:a=3").run(t.Context())
		require.Regexp(t, "DIFFERENT VALUE: .* Unless .* the cluster was restored.* no write was lost", out)
	})
}
