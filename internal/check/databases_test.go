package check

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

// A snapshotCluster adds snapshots to a simulated cluster, whose members have
// etcdtest.BaseRecords. It must be used in a synctest bubble.
type snapshotCluster struct {
	*simtest.Cluster
	t *testing.T
	// behaviors holds the deviations of each member, by name.
	behaviors    map[string]behavior
	numSnapshots map[string]int
	interrupt    func()
	writtenKeys  []string
}

// A behavior changes the responses of a member. Its fields are optional.
type behavior struct {
	snapshot func(*snapshotStream)
	status   func(*pb.StatusResponse)
	// errors holds errors by method. One for Range applies only at a revision.
	errors map[string]error
}

// A snapshotStream sends its contents one page at a time.
type snapshotStream struct {
	grpc.ClientStream
	etcdtest.Database
	cluster *snapshotCluster
	// number counts the snapshots of the member, starting at 1.
	number       int
	delayPerPage time.Duration

	ctx    context.Context
	unread *bytes.Buffer
}

func (*snapshotStream) SendMsg(any) error { return nil }
func (*snapshotStream) CloseSend() error  { return nil }

func (s *snapshotStream) RecvMsg(message any) error {
	resp, ok := message.(*pb.SnapshotResponse)
	if !ok || s.unread.Len() == 0 {
		return io.EOF
	}
	resp.Blob = s.unread.Next(etcdtest.PageSize)
	return delayRanges(max(s.delayPerPage, time.Millisecond))(s.ctx, 0)
}

type snapshotConn struct {
	cluster.Transport
	behavior
	cluster *snapshotCluster
	name    string
}

func (c snapshotConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if _, ok := ctx.Deadline(); !ok {
		c.cluster.t.Error("a snapshot has no deadline")
	}
	c.cluster.numSnapshots[c.name]++
	s := &snapshotStream{cluster: c.cluster, number: c.cluster.numSnapshots[c.name], ctx: ctx}
	s.Records = c.cluster.records()
	if c.snapshot != nil {
		c.snapshot(s)
	}
	data, err := etcdtest.EncodeSnapshot(s.Database)
	s.unread = bytes.NewBuffer(data)
	return s, cmp.Or(err, c.errors[method])
}

func (c snapshotConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	read, isRange := args.(*pb.RangeRequest)
	const canCrash = "the request %s %v can crash a member"
	if isRange {
		assert.True(c.cluster.t, read.GetCountOnly(), canCrash, method, args)
	}
	assert.NotContains(c.cluster.t, method, "Hash", canCrash, method, args)
	assert.NotEqual(c.cluster.t, pb.KV_Txn_FullMethodName, method, canCrash, method, args)
	if err := c.errors[method]; err != nil && (!isRange || read.GetRevision() > 0) {
		return err
	}
	err := c.Transport.Invoke(ctx, method, args, reply, opts...)
	if resp, ok := reply.(*pb.StatusResponse); ok && err == nil && c.status != nil {
		c.status(resp)
	}
	return err
}

func newSnapshotCluster(t *testing.T, behaviors map[string]behavior) *snapshotCluster {
	c := &snapshotCluster{Cluster: simtest.New(1, 3), t: t, behaviors: behaviors}
	for _, kv := range etcdtest.BaseRecords() {
		c.put(string(kv.Key))
	}
	return c
}

func (c *snapshotCluster) put(key string) {
	client, put := c.ConnectClient(c.URLs()[0]), &pb.PutRequest{Key: []byte(key)}
	require.NoError(c.t, client.Invoke(c.t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{}))
	c.writtenKeys = append(c.writtenKeys, key)
	time.Sleep(time.Second) // until all members have applied it
}

func (c *snapshotCluster) records() (records []*mvccpb.KeyValue) {
	for i, key := range c.writtenKeys {
		records = append(records, etcdtest.KeyValueAt(key, "a secret", int64(i)+2))
	}
	return records
}

func (c *snapshotCluster) check(args ...string) checkRun {
	ctx, cancel := context.WithCancel(c.t.Context())
	defer cancel()
	c.interrupt, c.numSnapshots = cancel, map[string]int{}
	system := etcdclient.System{DialMember: func(url string, onLost func()) cluster.Transport {
		name := c.Members()[slices.Index(c.URLs(), url)].Name
		return snapshotConn{c.Connect(url, onLost), c.behaviors[name], c, name}
	}}
	return runCheckOn(ctx, system, append(args, "--endpoints="+c.URLs()[0])...)
}

func always(change func(*snapshotStream)) behavior { return behavior{snapshot: change} }

func once(change func(*snapshotStream)) behavior {
	return always(func(s *snapshotStream) {
		if s.number == 1 {
			change(s)
		}
	})
}

func failing(method string, err error) behavior {
	return behavior{errors: map[string]error{method: err}}
}

func changeValue(s *snapshotStream) { s.Records = corruptRecords() }
func damageLease(s *snapshotStream) { s.ExtraEntries = undecodableLease }
func enlarge(s *snapshotStream)     { s.Records[0].Value = make([]byte, 2<<20) }

func compactAhead(s *snapshotStream) {
	s.cluster.put("/k/0")
	s.Records = s.cluster.records()
	s.CompactRevision = int64(len(s.Records)) + 1
}

func addRole(s *snapshotStream) {
	s.ExtraEntries = map[string]map[string]string{"authRoles": {"r": "\x0a\x01r"}} // authpb.Role{Name: "r"}
}

func fillQuota(resp *pb.StatusResponse) { resp.DbSizeInUse, resp.DbSizeQuota = 91<<20, 100<<20 }

func TestCheck_ObstacleIsInconclusiveAndHidesNoDivergence(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		m3           behavior
		remedy       string
		numSnapshots int
	}{
		"permission": {
			failing(pb.Maintenance_Snapshot_FullMethodName, rpctypes.ErrGRPCPermissionDenied), "root role", 1,
		},
		"quota":         {behavior{status: fillQuota}, "--quota-backend-bytes", 0},
		"default quota": {behavior{status: func(s *pb.StatusResponse) { s.DbSize = 2000 << 20 }}, "--read-keys", 0},
		"memory":        {always(enlarge), "--max-memory", 1},
		"slow link":     {always(func(s *snapshotStream) { s.delayPerPage = 20 * time.Second }), "raise --wait", 1},
		"stalled link": {behavior{
			snapshot: func(s *snapshotStream) { s.delayPerPage = time.Hour },
			status:   func(s *pb.StatusResponse) { s.DbSize = 1 << 30 },
		}, "raise --wait", 1},
		"cut stream":      {always(func(s *snapshotStream) { s.OmitChecksum = true }), "not received intact", 3},
		"compacted index": {failing(pb.KV_Range_FullMethodName, rpctypes.ErrGRPCCompacted), "compaction overtook", 3},
		"Ctrl-C":          {always(func(s *snapshotStream) { s.cluster.interrupt() }), "was interrupted", 1},
		"changing auth data": {always(func(s *snapshotStream) {
			s.ExtraEntries = map[string]map[string]string{"auth": {"authRevision": fmt.Sprintf("%08d", s.number)}}
		}), "could be temporary", 3},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newSnapshotCluster(t, map[string]behavior{"m3": tc.m3})
				run := c.check("--max-memory=16MiB")
				run.expect(t, 3, tc.remedy, "10 keys on m1 and m2")
				if got := c.numSnapshots["m3"]; got != tc.numSnapshots || run.elapsed > 2*time.Minute {
					t.Errorf("got %d snapshots in %v, want %d within two minutes", got, run.elapsed, tc.numSnapshots)
				}
				c.behaviors["m2"] = always(changeValue)
				c.check("--max-memory=16MiB", "-ojson").expectFacts(t, 1, "divergent_keys=1")
			})
		})
	}
}

func TestCheck_JudgesDatabases(t *testing.T) {
	t.Parallel()
	restartM1 := func(s *snapshotStream) {
		s.cluster.Members()[0].Kill()
		s.cluster.Members()[0].Start()
		time.Sleep(5 * time.Second)
	}
	for name, tc := range map[string]struct {
		m1, m3   behavior
		exitCode int
		fact     string
		cause    report.FailureCause
	}{
		"healthy":      {fact: "keys_compared=10"},
		"value":        {m3: always(changeValue), exitCode: 1, fact: "changed_key /k/4 on m3", cause: "storage"},
		"damage":       {m3: always(damageLease), exitCode: 1, fact: "m3 damaged", cause: "storage"},
		"damage once":  {m3: once(damageLease), fact: "m3 ok"},
		"role":         {m3: always(addRole), exitCode: 1, fact: "auth_mismatch role r on m3", cause: "auth"},
		"role once":    {m3: once(addRole), fact: "m3 ok"},
		"compaction":   {m3: always(compactAhead), exitCode: 3, fact: "member_not_compared for m3"},
		"restart once": {m1: once(changeValue), m3: once(restartM1), fact: "m1 ok"},
		"restart after every snapshot": {
			m1: always(changeValue), m3: always(restartM1), exitCode: 3, fact: "member_not_compared for m1",
		},
		"role from an entry that the others have not applied": {
			m3: always(func(s *snapshotStream) {
				addRole(s)
				maps.Copy(s.ExtraEntries, etcdtest.ConsistentIndexEntries(1000))
			}),
			exitCode: 3, fact: "member_not_compared",
		},
		"value in the first pass only": {
			m1: once(changeValue), m3: once(damageLease), exitCode: 1, fact: "divergent_keys=1", cause: "storage",
		},
		"old revision": {
			m3: always(func(s *snapshotStream) {
				s.Records = slices.Insert(s.Records, 0, etcdtest.KeyValueAt("/k/4", "old", 2))
			}),
			exitCode: 1, fact: "changed_history /k/4 on m3", cause: "storage",
		},
		"last record lost": {
			m3:       always(func(s *snapshotStream) { s.Records = s.Records[:9] }),
			exitCode: 1, fact: "m3 damaged", cause: "storage",
		},
		"member list unread": {
			m3:       failing(pb.Cluster_MemberList_FullMethodName, rpctypes.ErrGRPCTimeout),
			exitCode: 3, fact: "comparison_skipped",
		},
		"NOSPACE is already raised": {
			m3: behavior{status: func(s *pb.StatusResponse) {
				fillQuota(s)
				s.Errors = []string{"alarm:NOSPACE "}
			}},
			fact: "alarm_active",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newSnapshotCluster(t, map[string]behavior{"m1": tc.m1, "m3": tc.m3})
				got := c.check("-ojson").expectFacts(t, tc.exitCode, tc.fact)
				needsAttention := tc.exitCode != 0 || got.HasNotice(report.CodeAlarmActive)
				if got.Cause != tc.cause || (len(got.NextSteps) > 0) != needsAttention {
					t.Errorf("got the cause %q and the steps %q, want %q", got.Cause, got.NextSteps, tc.cause)
				}
			})
		})
	}
}

func TestCheck_WaitsForLaggingMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newSnapshotCluster(t, map[string]behavior{
			"m3": always(func(s *snapshotStream) { s.Records = etcdtest.BaseRecords() }),
		})
		c.Members()[2].SetReplicationLag(2 * time.Minute)
		c.put("/new")
		got := c.check("-ojson").expectFacts(t, 3, "member_lagging for m3", "keys_compared=11")
		if got.Cause != report.CauseReplication {
			t.Errorf("got the cause %q, want %q", got.Cause, report.CauseReplication)
		}
		clear(c.behaviors)
		c.check("--wait=5m").expect(t, 0, "11 keys on 3 members")
	})
}

// After etcd #22376, all members have the same fault.
func TestCheck_NamesKeyThatIsOnlyInIndex(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		lost := always(func(s *snapshotStream) { s.Records = etcdtest.BaseRecords(&mvccpb.KeyValue{ModRevision: 13}) })
		c := newSnapshotCluster(t, map[string]behavior{"m1": lost, "m2": lost, "m3": lost})
		c.put("/lost")
		c.put("/registry/secrets/default/token")
		c.check("-ojson").expectFacts(t, 1, "missing_record /lost on m1,m2,m3")
		run := c.check("--verbose")
		run.expect(t, 1, "restart loses the key", "runbook index", "/registry/secrets/default/<redacted")
		run.expectNotInOutput(t, "repair remove", "default/token")
	})
}

func TestCheck_ShowsProgressAndObeysRate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		large := behavior{
			snapshot: enlarge,
			status:   func(s *pb.StatusResponse) { s.DbSize = 2 << 20 },
		}
		run := newSnapshotCluster(t, map[string]behavior{"m1": large, "m2": large, "m3": large}).check("--rate=64KiB")
		run.expect(t, 0)
		want := regexp.MustCompile(`reading the database of m2, \d+% done, about \w+ remaining`)
		if !want.MatchString(run.stderr) || run.elapsed < 48*time.Second {
			t.Errorf("got the progress %q in %v, want %q and at least 48s", run.stderr, run.elapsed, want)
		}
	})
}

func TestCheck_SavesCompleteSnapshotsForOwnerOnly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newSnapshotCluster(t, map[string]behavior{
			"m2": always(damageLease), "m3": always(func(s *snapshotStream) { s.delayPerPage = 20 * time.Second }),
		})
		dir := filepath.Join(t.TempDir(), "evidence")
		run := c.check("--save", dir, "-ojson")
		run.expectFacts(t, 4, "m2 damaged", "m3 unverified", "save_failed")
		c.check("--save", dir).expectUsageError(t)

		paths, _ := filepath.Glob(dir + "/*")
		if len(paths) != 3 {
			t.Fatalf("got the files %q, want two snapshots and the report", paths)
		}
		for _, path := range append(paths, dir) {
			if info, err := os.Stat(path); err != nil || info.Mode()&0o077 != 0 {
				t.Errorf("Stat(%s) = %v, %v; want access only for the owner", path, info, err)
			}
		}
		runCheckSnapshot(t, paths[0]).expect(t, 0)
		runCheckSnapshot(t, paths[1]).expect(t, 1)
		if saved, err := os.ReadFile(paths[2]); string(saved) != run.stdout {
			t.Errorf("got the report %s and the error %v, want %s", saved, err, run.stdout)
		}
	})
}

func TestCheck_ListsKnownBugsOnlyIfVerbose(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		old := behavior{status: func(s *pb.StatusResponse) { s.Version = "3.6.16" }}
		c := newSnapshotCluster(t, map[string]behavior{"m1": old, "m2": old, "m3": old})
		c.check().expectNotInOutput(t, "bug")
		c.check("--verbose").expect(t, 0, "/18667 (fixed in 3.7.0)")

		// That bug fits any changed value, but has rarely caused it.
		c.behaviors["m3"] = behavior{status: old.status, snapshot: changeValue}
		c.check().expectNotInOutput(t, "bug", "18667", "future revision")
		c.check("--verbose").expect(t, 1, "Known etcd bugs that fit")
	})
}

func TestCheck_WarnsOfFailingTransactionsWithoutNamingBug(t *testing.T) {
	t.Parallel()
	for version, wantWarning := range map[string]bool{"3.5.21": true, "3.6.16": true, "3.7.0": false} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.StartWithThousandKeys(t)
			for i, revision := range []int64{10, 9, 10} {
				c.Members[i].Update(func(m *etcdtest.Member) {
					m.Version = version
					m.Revision = revision
					m.RaftIndex = 20
					m.AppliedIndex = 20
				})
			}
			run := runCheck(t, "--endpoints", c.URLs()[0])
			run.expect(t, 1)
			run.expectNotInOutput(t, "bug", "issues/")
			if got := strings.Contains(run.stdout, "1. If a client's write transactions fail"); got != wantWarning {
				t.Errorf("etcd %s: got the warning: %v, want %v:\n%s", version, got, wantWarning, run.stdout)
			}
		})
	}
}

func TestCheck_SummarizesEachKeyAndCountsBeyondLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		put := etcdtest.KeyValueAt
		majority := etcdtest.ServeRecords(9, 0, put("\x01", "", 2), put("CONSISTENT: 0", "", 3), put("late", "", 4))
		minority := etcdtest.ServeRecords(9, 0, put("ghost", "", 2), put("late", "", 5))
		endpoints := "--endpoints=" + etcdtest.StartWith(t, majority, majority, minority)

		run := runCheck(t, endpoints, "--wait=1m", "--verbose")
		run.stdout = regexp.MustCompile("  +").ReplaceAllString(run.stdout, "|")
		run.expect(t, 1, "base64:AQ==|C|missing", `"CONSISTENT: 0"|C|missing`, "ghost|C|extra key",
			"late|C|revision numbers differ")
		got := runCheck(t, endpoints, "--wait=1m", "--limit=1", "-ojson").expectFacts(t, 1, "divergent_keys=4")
		if len(got.Differences) != 3 {
			t.Errorf("got %+v, want one difference of each type", got.Differences)
		}
	})
}

// etcd 3.5 does not report its quota in Status.
func TestCheck_ReadsQuotaFromMetrics(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		c.Members[2].Update(func(m *etcdtest.Member) {
			m.SnapshotData = make([]byte, 1000)
			m.MetricsResponse = "HTTP/1.1 200 OK\r\n\r\n# TYPE etcd_server_quota_backend_bytes gauge\n" +
				"etcd_server_quota_backend_bytes 1.024e+03\n"
		})
		runCheck(t, "--endpoints", c.URLs()[0], "--wait=1m").expect(t, 3, "--quota-backend-bytes")
	})
}
