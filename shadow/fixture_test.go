package shadow

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// unlimitedRates is too high for any test to reach, so no test has to wait for a rate limit.
// The simulations in shadow/simtest use the shipped limits.
var unlimitedRates = compare.RateLimit{ReadsPerSecond: 1e6, BytesPerSecond: 1e9}

// A detectorFixture runs a Detector's sampled comparisons against a cluster of fake
// members. The monitor and the scanner do not run, so that tests can count
// requests and know which comparison found a divergence.
type detectorFixture struct {
	*Detector
	t        *testing.T
	cluster  *etcdtest.Cluster
	registry *prometheus.Registry
	events   eventLog
	// stopDetector stops the Detector and its cluster tracker, but not the
	// members.
	stopDetector func()
}

// newDetectorFixture starts three members at revision 10 and a Detector for
// them.
func newDetectorFixture(t *testing.T) *detectorFixture {
	f := startDetector(t, etcdtest.Start(t, 3, 10))
	f.waitForMemberCount(3)
	f.waitFor("a voter to spare", func() bool { return f.breaker.Status() == compare.OK })
	return f
}

// newFixtureWithRareProbes is like newDetectorFixture, for tests that let much simulated time pass.
// Probes account for most of their cost. All members return defaultRecord.
func newFixtureWithRareProbes(t *testing.T) *detectorFixture {
	fake := etcdtest.Start(t, 3, 10)
	f := startDetectorWithTracker(t, fake, cluster.Config{Endpoints: fake.Endpoints(), ProbeInterval: 2 * time.Second})
	f.waitFor("a voter to spare", func() bool { return f.breaker.Status() == compare.OK })
	f.waitForBatchSupport()
	f.setRecordOnAll(defaultRecord())
	return f
}

// newFixtureWithLaggingMember is like newDetectorFixture, but the member with
// the given index is at revision 6. All members return defaultRecord.
func newFixtureWithLaggingMember(t *testing.T, lagging int) *detectorFixture {
	// Start all members at the lower revision, because a decrease in revision
	// would end a member's connection.
	f := startDetector(t, etcdtest.Start(t, 3, 6))
	f.waitForMemberCount(3)
	f.setRecordOnAll(defaultRecord())
	for i, m := range f.cluster.Members {
		if i != lagging {
			m.Update(func(m *etcdtest.Member) { m.Revision = 10 })
		}
	}
	return f
}

// startDetector starts a Detector for an existing fake cluster.
func startDetector(t *testing.T, fake *etcdtest.Cluster) *detectorFixture {
	return startDetectorWithTracker(t, fake, cluster.Config{Endpoints: fake.Endpoints()})
}

// startDetectorWithTracker is like startDetector, but creates the cluster
// tracker from trackerConfig. The configure functions are applied before it runs.
func startDetectorWithTracker(t *testing.T, fake *etcdtest.Cluster, trackerConfig cluster.Config,
	configure ...func(*Detector)) *detectorFixture {
	f := &detectorFixture{t: t, cluster: fake, registry: prometheus.NewRegistry()}
	trackerConfig.ProbeInterval = cmp.Or(trackerConfig.ProbeInterval, 50*time.Millisecond)
	if trackerConfig.DialContext == nil {
		trackerConfig.DialContext = etcdtest.Dial
	}
	trackerConfig.Metrics = cluster.NewMetrics(prometheus.NewRegistry())
	tracker := cluster.NewTracker(trackerConfig)
	f.Detector = New(Config{
		Limits:     Limits{Sampled: unlimitedRates},
		Redactor:   redact.New(nil, false),
		Registerer: f.registry,
		OnEvent:    f.events.add,
	}, tracker)
	for _, apply := range configure {
		apply(f.Detector)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(ctx) })
	wg.Go(func() { f.pollCluster(ctx) })
	wg.Go(func() { f.sampler.Run(ctx) })
	f.stopDetector = func() {
		cancel()
		wg.Wait()
	}
	t.Cleanup(f.stopDetector)
	return f
}

// waitFor polls cond until it is true, and fails the test after a minute.
func (f *detectorFixture) waitFor(description string, cond func() bool) {
	f.t.Helper()
	deadline := time.Now().Add(time.Minute)
	for !cond() {
		if time.Now().After(deadline) {
			f.t.Fatalf("timed out waiting for %s; divergent keys: %+v", description, f.divergentKeys())
		}
		time.Sleep(testutil.PollInterval)
	}
}

func (f *detectorFixture) waitForMemberCount(n int) {
	f.t.Helper()
	f.waitFor(fmt.Sprint(n, " members"), func() bool { return len(f.members.View().Members) == n })
}

func (f *detectorFixture) waitForDivergence() {
	f.t.Helper()
	f.waitFor("a divergence", f.hasDivergence)
}

func (f *detectorFixture) waitUntilDivergenceResolved() {
	f.t.Helper()
	f.waitFor("the divergence to be resolved", func() bool { return !f.hasDivergence() })
}

// hasDivergence reports whether the incident has a finding that has not ended.
func (f *detectorFixture) hasDivergence() bool { return len(f.incident.Snapshot().Findings) > 0 }

// divergentKeys returns the divergent members for each key that differs.
func (f *detectorFixture) divergentKeys() map[string][]quorum.MemberID {
	keys := map[string][]quorum.MemberID{}
	for _, finding := range f.incident.Snapshot().Findings {
		keys[string(finding.Key)] = finding.Divergent
	}
	return keys
}

// An eventLog collects the events of the incident.
type eventLog struct {
	mu     sync.Mutex
	events []incident.Event
}

func (l *eventLog) add(e incident.Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, e)
}

func (l *eventLog) ofType(want incident.EventType) []incident.Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.events), func(e incident.Event) bool { return e.Type != want })
}

// checkOnlyDivergentKey verifies that key is the only divergent key, and that
// it is attributed to the third member.
func (f *detectorFixture) checkOnlyDivergentKey(key string) {
	f.t.Helper()
	if got := f.divergentKeys(); len(got) != 1 || !slices.Equal(got[key], []quorum.MemberID{3}) {
		f.t.Fatalf("divergent keys = %v, want only %s on member 3", got, key)
	}
}

// waitAndCountChecks waits until at least minTotal comparisons have completed. It
// returns the number of comparisons with the given trigger, verdict and reason.
func (f *detectorFixture) waitAndCountChecks(minTotal int, trigger sampler.Trigger, verdict divergence.Verdict,
	reason compare.Reason) float64 {
	f.t.Helper()
	f.waitFor(fmt.Sprint(minTotal, " completed comparisons"), func() bool {
		return f.numCompletedChecks() >= minTotal
	})
	return sumMetric(f.t, f.registry, "parallax_shadow_comparisons_total",
		string(trigger), verdict.String(), string(reason))
}

// numDropped returns the number of samples that were dropped for the given reason.
func (f *detectorFixture) numDropped(reason string) float64 {
	return sumMetric(f.t, f.registry, "parallax_shadow_samples_dropped_total", reason)
}

// numCompletedChecks returns the number of comparisons with any verdict.
func (f *detectorFixture) numCompletedChecks() int {
	return int(sumMetric(f.t, f.registry, "parallax_shadow_comparisons_total"))
}

func (f *detectorFixture) waitForBatchSupport() {
	f.waitFor("the voters to serve batches", func() bool {
		cannotBatch := func(m *cluster.Member) bool { return !m.IsLearner && !m.CanBatch() }
		return !slices.ContainsFunc(f.members.View().Members, cannotBatch)
	})
}

// numReads returns the number of Range requests that member i has received.
func (f *detectorFixture) numReads(i int) (n int) {
	f.cluster.Members[i].Update(func(m *etcdtest.Member) { n = m.NumReads })
	return n
}

// numMemberListRequests returns the total number of MemberList requests that
// the members have received.
func (f *detectorFixture) numMemberListRequests() (n int) {
	for _, m := range f.cluster.Members {
		m.Update(func(m *etcdtest.Member) { n += m.CallCounts[pb.Cluster_MemberList_FullMethodName] })
	}
	return n
}

// defaultRecord returns a record without a key that was written at revision 7.
func defaultRecord() *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Value: []byte("red"), CreateRevision: 3, ModRevision: 7, Version: 2}
}

// recordWithKey returns defaultRecord with the given key.
func recordWithKey(key string) *mvccpb.KeyValue {
	kv := defaultRecord()
	kv.Key = []byte(key)
	return kv
}

// recordWithDifferentValue returns defaultRecord with another value.
func recordWithDifferentValue() *mvccpb.KeyValue {
	kv := defaultRecord()
	kv.Value = []byte("blue")
	return kv
}

// setRecord makes member i return a copy of kv for whichever key is requested.
// If kv is nil, the member has no keys.
func (f *detectorFixture) setRecord(i int, kv *mvccpb.KeyValue) {
	f.cluster.Members[i].Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if kv == nil {
				return &pb.RangeResponse{}, nil
			}
			record := proto.Clone(kv).(*mvccpb.KeyValue)
			record.Key = req.GetKey()
			return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{record}, Count: 1}, nil
		}
	})
}

// setRecordOnAll calls setRecord for every member.
func (f *detectorFixture) setRecordOnAll(kv *mvccpb.KeyValue) {
	for i := range f.cluster.Members {
		f.setRecord(i, kv)
	}
}

// dropKeysOnThirdMember makes the first two members return defaultRecord for
// every key, and the third member return nothing.
func (f *detectorFixture) dropKeysOnThirdMember() {
	f.setRecordOnAll(defaultRecord())
	f.setRecord(2, nil)
}

// setKeys makes member i store exactly the given keys, which must be sorted.
func (f *detectorFixture) setKeys(i int, keys ...string) {
	var kvs []*mvccpb.KeyValue
	for _, key := range keys {
		kvs = append(kvs, recordWithKey(key))
	}
	f.cluster.Members[i].Update(func(m *etcdtest.Member) { m.RangeFunc = etcdtest.ServeKVs(kvs...) })
}

func mustMarshal(m proto.Message) []byte {
	b, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return b
}

// responseHeader returns the header that m sends at the given revision.
func responseHeader(m *etcdtest.Member, revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: m.ClusterID, MemberId: uint64(m.ID), Revision: revision}
}

// A clientCall holds the encoded messages of a call. Response is nil if the call has failed.
type clientCall struct {
	Method            string
	Request, Response []byte
	Code              int
}

// startCall starts a call on a new connection to the first member.
func (f *detectorFixture) startCall(call inspect.Call) inspect.Inspector {
	return f.NewConn(inspect.Conn{Endpoint: f.cluster.Members[0].Endpoint()}).StartCall(call)
}

// observe shows a call to the Detector, as the proxy does.
func (f *detectorFixture) observe(call clientCall) {
	call.showTo(f.startCall(inspect.Call{Method: call.Method}))
}

func (c clientCall) showTo(inspector inspect.Inspector) {
	inspector.RequestData(c.Request, len(c.Request), true)
	if c.Response != nil {
		inspector.ResponseData(c.Response, len(c.Response), true)
	}
	inspector.End(c.Code, false)
}

// newCall returns a successful client call.
func newCall(method string, req, resp proto.Message) clientCall {
	return clientCall{
		Method:   method,
		Request:  mustMarshal(req),
		Response: mustMarshal(resp),
	}
}

// putCall returns a Put of the key "a" that the first member acknowledged at
// revision 7.
func (f *detectorFixture) putCall() clientCall {
	m := f.cluster.Members[0]
	req := &pb.PutRequest{Key: []byte("a"), Value: []byte("red")}
	return newCall(pb.KV_Put_FullMethodName, req, &pb.PutResponse{Header: responseHeader(m, 7)})
}

// getCall returns a read of the key "a" that the first member served at
// revision 10.
func (f *detectorFixture) getCall() clientCall {
	m := f.cluster.Members[0]
	resp := &pb.RangeResponse{Header: responseHeader(m, 10), Kvs: []*mvccpb.KeyValue{recordWithKey("a")}, Count: 1}
	return newCall(pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("a")}, resp)
}

// rejectedTxnCall returns a transaction that the first member rejected.
func (f *detectorFixture) rejectedTxnCall(ops ...*pb.RequestOp) clientCall {
	return clientCall{
		Method:  pb.KV_Txn_FullMethodName,
		Request: mustMarshal(&pb.TxnRequest{Success: ops}),
		Code:    int(codes.OutOfRange),
	}
}

func rangeOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
}

func putOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
}

func nestedTxnOp(txn *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}
}
