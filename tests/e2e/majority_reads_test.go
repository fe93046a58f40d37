package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// A recordDamage is what has happened to the record of one key on one member.
type recordDamage string

const (
	flippedByte recordDamage = "flipped byte"
	missingKey  recordDamage = "missing key" // another key takes its place, so that the counts are equal
	staleValue  recordDamage = "stale value"
)

type records = []*mvccpb.KeyValue

// A readKind is one way in which a client can see stored records.
type readKind struct {
	name    string
	isList  bool // it returns all keys of the case
	isWrite bool // it changes the key, and so cannot be repeated
	send    func(context.Context, *clientv3.Client, *readCase) (records, error)
}

var (
	getRead        = &readKind{name: "get", send: readByGet}
	pagedRead      = &readKind{name: "paged list", isList: true, send: readPages}
	wholeRead      = &readKind{name: "whole list", isList: true, send: readWholeList}
	streamRead     = &readKind{name: "RangeStream", isList: true, send: readByStream}
	failureRead    = &readKind{name: "failure branch", send: readByFailureBranch}
	comparisonRead = &readKind{name: "comparison", send: readByComparison}
	watchRead      = &readKind{name: "old watch", send: readByWatch}
	putRead        = &readKind{name: "prev_kv of a put", isWrite: true, send: readByPut}
	deleteRead     = &readKind{name: "prev_kv of a delete", isWrite: true, send: readByDelete}
)

// A readCase is one read of one damaged key.
type readCase struct {
	kind         *readKind
	damage       recordDamage
	whileRunning bool // the damage occurs under the running member, after Parallax has started

	// These are set by write.
	prefix, key string
	want        records
	revision    int64 // of the key's latest write
}

// TestMajorityReads_HideDamagedRecords is not parallel, because responses are unprotected if
// other tests delay the members by a second.
func TestMajorityReads_HideDamagedRecords(t *testing.T) {
	testReadCases(t, cluster.Options{Version: binary.Etcd37}, []readCase{
		{kind: getRead, damage: missingKey},
		{kind: pagedRead, damage: staleValue},
		{kind: wholeRead, damage: missingKey, whileRunning: true},
		{kind: streamRead, damage: missingKey},
		{kind: failureRead, damage: flippedByte},
		{kind: comparisonRead, damage: staleValue, whileRunning: true},
		{kind: watchRead, damage: flippedByte},
		{kind: putRead, damage: flippedByte, whileRunning: true},
		{kind: deleteRead, damage: staleValue},
	})
}

func TestMajorityReads_HideEveryDamageFromEveryRead(t *testing.T) {
	harness.SkipUnlessFull(t)
	setups := map[string]cluster.Options{
		"TLS and authentication": {Version: binary.Etcd37, TLS: true, ExtraFlags: cheapLogins},
		"five members":           {Size: 5},
	}
	for _, version := range binary.EtcdVersions() {
		setups[version] = cluster.Options{Version: version}
	}
	for name, opts := range setups {
		t.Run(name, func(t *testing.T) {
			for _, cases := range allReadCases(opts.Version == binary.Etcd37) {
				testReadCases(t, opts, cases)
			}
		})
	}
}

// allReadCases returns groups of cases that can share a cluster.
func allReadCases(hasRangeStream bool) [][]readCase {
	kinds := []*readKind{getRead, pagedRead, wholeRead, failureRead, comparisonRead, watchRead, putRead, deleteRead}
	if hasRangeStream {
		kinds = append(kinds, streamRead)
	}
	groups := [][]readCase{nil}
	for _, kind := range kinds {
		for _, damage := range []recordDamage{flippedByte, missingKey, staleValue} {
			for _, whileRunning := range []bool{false, true} {
				tc := readCase{kind: kind, damage: damage, whileRunning: whileRunning}
				switch {
				case kind == watchRead && tc.omitsEvent(): // the rule does not cover that
				case kind.isWrite && damage == missingKey: // it can leave the counts or the revisions unequal
					groups = append(groups, []readCase{tc})
				default:
					groups[0] = append(groups[0], tc)
				}
			}
		}
	}
	return groups
}

func (tc *readCase) omitsEvent() bool {
	return tc.damage == missingKey || (tc.damage == staleValue && !tc.whileRunning)
}

// testReadCases runs the cases on one cluster, and starts over if the host has been too slow.
func testReadCases(t *testing.T, opts cluster.Options, cases []readCase) {
	t.Helper()
	opts.ElectionTimeout = time.Second
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		c := cluster.StartT(t, opts)
		m := pickFollower(t, c)
		for i := range cases {
			cases[i].write(t, c, fmt.Sprintf("/case%02d/", i))
		}
		// bbolt copies a bucket that fits into its parent's page, which would hide later damage.
		populateKeys(t, c, "/padding/", 100, 100)
		harness.EditDB(t, c, m, func(db string) (err error) {
			for _, tc := range cases {
				err = errors.Join(err, tc.damageStopped(db))
			}
			return err
		})
		if opts.TLS {
			require.NoError(t, c.EnableAuth(t.Context()))
		}

		for len(cases) > 0 {
			tc, wasSkipped := &cases[0], false
			t.Run(fmt.Sprintf("%s,%s,running=%t", tc.kind.name, tc.damage, tc.whileRunning), func(t *testing.T) {
				defer func() { wasSkipped = t.Skipped() }()
				tc.run(t, c, m)
			})
			if wasSkipped {
				t.Skip("the remaining cases need a new cluster")
			}
			cases = cases[1:]
		}
	})
}

// value returns a value that occurs only once in the database.
func (tc *readCase) value(age string) string {
	return age + " value of " + strings.Trim(tc.prefix, "/")
}

// write stores the keys of the case. A list is long enough to be verified in three parts,
// and has the damage in the second.
func (tc *readCase) write(t *testing.T, c *cluster.Cluster, prefix string) {
	t.Helper()
	tc.prefix, tc.key = prefix, prefix+"damaged"
	if tc.kind.isList {
		populateKeys(t, c, prefix+"a", 15, 40_000)
		populateKeys(t, c, prefix+"z", 15, 40_000)
	}
	if tc.damage == staleValue {
		_, err := c.Put(t.Context(), tc.key, tc.value("old"))
		require.NoError(t, err)
	}
	var err error
	tc.revision, err = c.Put(t.Context(), tc.key, tc.value("new"))
	require.NoError(t, err)
	tc.want, err = readWholeList(t.Context(), c.Client(), tc)
	require.NoError(t, err)
}

func (tc *readCase) damageStopped(db string) error {
	switch {
	case tc.whileRunning:
		return nil
	case tc.damage == flippedByte:
		return fault.ChangeValue(db, tc.key, tc.value("oew"))
	case tc.damage == missingKey:
		return errors.Join(fault.DeleteKey(db, tc.key), fault.AddPhantomKey(db, tc.prefix+"damagee", "v"))
	}
	return fault.DeleteRevision(db, tc.revision)
}

func (tc *readCase) damageRunning(db string) (err error) {
	switch {
	case !tc.whileRunning:
	case tc.damage == flippedByte:
		_, err = fault.Overwrite(db, tc.value("new"), tc.value("oew"))
	case tc.damage == missingKey:
		_, err = fault.RenameRecord(db, tc.key, tc.prefix+"damagee")
	default:
		_, err = fault.Overwrite(db, tc.value("new"), tc.value("old"))
	}
	return err
}

// run sends the read to m through a new instance without a scan, so that nothing but the read
// can reveal the damage.
func (tc *readCase) run(t *testing.T, c *cluster.Cluster, m *cluster.Member) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	if tc.whileRunning {
		require.NoError(t, c.WaitApplied(ctx))
		_, err := m.Client().Defragment(ctx, m.ClientURL)
		require.NoError(t, err)
	}
	stalls := harness.MonitorStalls(t, c.Members...)
	usesTLS := c.ClientTLS() != nil
	instance := safetyCase{cluster: cluster.Options{TLS: usesTLS}, flags: []string{"--scan-interval=0"}}
	p := instance.startInstance(t, c, m.ClientURL)
	harness.WaitForMembers(t, p, len(c.Members))
	require.NoError(t, p.WaitProtected(ctx))
	if usesTLS {
		login, err := m.Client().Authenticate(ctx, cluster.RootUser, cluster.RootPassword)
		require.NoError(t, err)
		require.NoError(t, c.WaitApplied(ctx))
		ctx = cluster.WithToken(ctx, login.Token)
	}
	client, err := cluster.Connect([]string{p.ClientURL}, c.ClientTLS())
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	resp, err := client.Get(ctx, "/last")
	require.NoError(t, err)
	require.NoError(t, tc.damageRunning(m.DBPath()))
	harness.AssertNoDivergence(t, p)
	if resp.Header.MemberId != m.ID {
		harness.SkipUnexposed(t, p, "the member has no clients", m)
	}

	harness.Eventually(t, "the read to succeed", func() bool {
		got, err := tc.kind.send(ctx, client, tc)
		if err == nil && !slices.EqualFunc(got, tc.want, isSameRecord) {
			harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
			t.Fatalf("the client got wrong data: %.200v; %+v", slices.DeleteFunc(got, tc.isWanted), majorityOf(t, p))
		}
		return err == nil || tc.kind.isWrite
	})
	reported, _, err := p.WaitDivergentKey(ctx, tc.key)
	require.NoError(t, err)
	if !slices.Equal(reported.Divergent, []string{m.Name}) {
		t.Errorf("got %v as divergent, want %s", reported.Divergent, m.Name)
	}
	waitForOnlyDrain(t, p, m)
	t.Logf("%d withheld; unprotected: %v", majorityOf(t, p).Withheld,
		parallax.UnprotectedByReason(harness.Metrics(t, p)))
}

func isSameRecord(a, b *mvccpb.KeyValue) bool { return proto.Equal(a, b) }

func (tc *readCase) isWanted(kv *mvccpb.KeyValue) bool {
	return slices.ContainsFunc(tc.want, func(want *mvccpb.KeyValue) bool { return isSameRecord(kv, want) })
}

func getRecords(ctx context.Context, c *clientv3.Client, key string, opts ...clientv3.OpOption) (records, error) {
	resp, err := c.Get(ctx, key, opts...)
	if err != nil {
		return nil, err
	}
	return resp.Kvs, nil
}

func readByGet(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	return getRecords(ctx, c, tc.key)
}

func readWholeList(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	return getRecords(ctx, c, tc.prefix, clientv3.WithPrefix())
}

// readPages lists as kube-apiserver does, at the revision of the first page.
func readPages(ctx context.Context, c *clientv3.Client, tc *readCase) (all records, _ error) {
	var revision int64
	for key := tc.prefix; ; key = string(all[len(all)-1].Key) + "\x00" {
		resp, err := c.Get(ctx, key, clientv3.WithRange(clientv3.GetPrefixRangeEnd(tc.prefix)),
			clientv3.WithLimit(10), clientv3.WithRev(revision))
		if err != nil {
			return nil, err
		}
		all = append(all, resp.Kvs...)
		if !resp.More {
			return all, nil
		}
		revision = cmp.Or(revision, resp.Header.Revision)
	}
}

// readByStream ignores an error that follows a wrong record, which the client could have used.
func readByStream(ctx context.Context, c *clientv3.Client, tc *readCase) (all records, _ error) {
	parts, err := c.GetStream(ctx, tc.prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	for part := range parts {
		err = errors.Join(err, part.Err())
		all = append(all, part.GetKvs()...)
	}
	if len(all) > len(tc.want) || !slices.EqualFunc(all, tc.want[:len(all)], isSameRecord) {
		return all, nil
	}
	return all, err
}

func readByFailureBranch(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	never := clientv3.Compare(clientv3.ModRevision(tc.key), "=", 1)
	resp, err := c.Txn(ctx).If(never).Then(clientv3.OpPut(tc.key, "v")).Else(clientv3.OpGet(tc.key)).Commit()
	if err != nil {
		return nil, err
	}
	return resp.Responses[0].GetResponseRange().GetKvs(), nil
}

// readByComparison returns the right record if the member finds it equal to its own. A renamed
// record compares as equal, which is the right result.
func readByComparison(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	resp, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Value(tc.key), "=", tc.value("new"))).Commit()
	if err != nil || !resp.Succeeded {
		return nil, err
	}
	return tc.want, nil
}

func readByWatch(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	resp := <-c.Watch(ctx, tc.prefix, clientv3.WithPrefix(), clientv3.WithRev(tc.revision))
	if len(resp.Events) == 0 {
		return nil, cmp.Or(resp.Err(), errors.New("the watch has ended"))
	}
	return records{resp.Events[0].Kv}, nil
}

func readByPut(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	resp, err := c.Put(ctx, tc.key, "v", clientv3.WithPrevKV())
	if err != nil {
		return nil, err
	}
	return records{resp.PrevKv}, nil
}

func readByDelete(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
	resp, err := c.Delete(ctx, tc.key, clientv3.WithPrevKV())
	if err != nil {
		return nil, err
	}
	return resp.PrevKvs, nil
}
