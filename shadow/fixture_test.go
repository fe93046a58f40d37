package shadow

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// unlimitedRates is too high for any test to reach.
var unlimitedRates = sampler.Rates{ReadsPerSecond: 1e6, BytesPerSecond: 1e9}

// A detectorFixture runs a Detector's sampled checks against a cluster of fake
// members. The monitor and the scrubber do not run, so that tests can count
// requests and know which check found a divergence.
type detectorFixture struct {
	*Detector
	t        *testing.T
	cluster  *membertest.Cluster
	registry *prometheus.Registry
	// stopDetector stops the Detector and its cluster tracker, but not the
	// members.
	stopDetector func()
}

// newDetectorFixture starts three members at revision 10 and a Detector for
// them.
func newDetectorFixture(t *testing.T, configure ...func(*Detector)) *detectorFixture {
	f := startDetector(t, membertest.Start(t, 3, 10), configure...)
	f.waitForMemberCount(3)
	return f
}

// newFixtureWithLaggingMember is like newDetectorFixture, but the member with
// the given index is at revision 6. All members return defaultRecord.
func newFixtureWithLaggingMember(t *testing.T, lagging int, configure ...func(*Detector)) *detectorFixture {
	// Start all members at the lower revision, because a decrease in revision
	// would end a member's connection epoch.
	f := startDetector(t, membertest.Start(t, 3, 6), configure...)
	f.waitForMemberCount(3)
	f.setRecordOnAll(defaultRecord())
	for i, m := range f.cluster.Members {
		if i != lagging {
			m.Update(func(m *membertest.Member) { m.Revision = 10 })
		}
	}
	return f
}

// startDetector starts a Detector for an existing fake cluster. The configure
// functions are applied before it runs.
func startDetector(t *testing.T, fake *membertest.Cluster, configure ...func(*Detector)) *detectorFixture {
	return startDetectorWithTracker(t, fake, cluster.Config{Endpoints: fake.Endpoints()}, configure...)
}

// startDetectorWithTracker is like startDetector, but creates the cluster
// tracker from trackerConfig.
func startDetectorWithTracker(t *testing.T, fake *membertest.Cluster, trackerConfig cluster.Config,
	configure ...func(*Detector)) *detectorFixture {
	f := &detectorFixture{t: t, cluster: fake, registry: prometheus.NewRegistry()}
	trackerConfig.ProbeInterval = 50 * time.Millisecond
	trackerConfig.Metrics = cluster.NewMetrics(prometheus.NewRegistry())
	tracker := cluster.NewTracker(trackerConfig)
	f.Detector = New(Config{
		Limits:     Limits{Sampled: unlimitedRates},
		Redactor:   redact.New(nil, false),
		Registerer: f.registry,
	}, tracker)
	f.sampled.recheckInterval = time.Hour
	f.sampled.lagTimeout = 300 * time.Millisecond
	for _, apply := range configure {
		apply(f.Detector)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = tracker.Run(ctx) })
	wg.Go(func() { _ = f.pollCluster(ctx) })
	wg.Go(func() { _ = f.sampled.run(ctx) })
	f.stopDetector = func() {
		cancel()
		wg.Wait()
	}
	t.Cleanup(f.stopDetector)
	return f
}

func withRecheckInterval(interval time.Duration) func(*Detector) {
	return func(d *Detector) { d.sampled.recheckInterval = interval }
}

// waitFor polls cond until it is true, and fails the test after 20 seconds.
func (f *detectorFixture) waitFor(description string, cond func() bool) {
	f.t.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for !cond() {
		if time.Now().After(deadline) {
			f.t.Fatalf("timed out waiting for %s; divergent keys: %+v", description, f.divergentKeys())
		}
		time.Sleep(2 * time.Millisecond)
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

// hasDivergence reports whether the incident tracker lists a divergent member.
func (f *detectorFixture) hasDivergence() bool {
	return len(f.incident.Status(time.Now()).Members) > 0
}

// divergentKeys returns the keys that the incident tracker lists as divergent.
func (f *detectorFixture) divergentKeys() (keys []divergentKey) {
	for key := range f.incident.DivergentKeys() {
		described := divergentKey{Key: string(key.Key), Category: key.Category}
		for _, m := range key.Minority {
			described.Members = append(described.Members, m.Name)
		}
		keys = append(keys, described)
	}
	return keys
}

// A divergentKey is an [incident.DivergentKey] in a form that is easy to compare.
type divergentKey struct {
	Key      string
	Category incident.Category
	Members  []string // the names of the minority
}

// checkOnlyDivergentKey verifies that key is the only divergent key, and that
// it is attributed to the named member.
func (f *detectorFixture) checkOnlyDivergentKey(key, memberName string) {
	f.t.Helper()
	got := f.divergentKeys()
	if len(got) != 1 || got[0].Key != key || !slices.Equal(got[0].Members, []string{memberName}) {
		f.t.Fatalf("divergent keys = %+v, want only %s on member %s", got, key, memberName)
	}
}

// waitAndCountChecks waits until at least minTotal checks have completed. It
// returns the number of checks with the given trigger, verdict and reason.
func (f *detectorFixture) waitAndCountChecks(minTotal int, trigger sampler.Trigger, verdict verify.Verdict,
	reason kvcheck.Reason) float64 {
	f.t.Helper()
	f.waitFor(fmt.Sprint(minTotal, " completed checks"), func() bool {
		return testutil.CollectAndCount(f.metrics.checkDuration) > 0 && f.numCompletedChecks() >= minTotal
	})
	return testutil.ToFloat64(f.metrics.checks.WithLabelValues(string(trigger), verdict.String(), string(reason)))
}

// numDropped returns the number of calls and tasks that were dropped for the
// given reason.
func (f *detectorFixture) numDropped(reason sampler.DropReason) (n float64) {
	families, err := f.registry.Gather()
	if err != nil {
		f.t.Fatal(err)
	}
	for _, family := range families {
		if family.GetName() != "parallax_shadow_samples_dropped_total" {
			continue
		}
		for _, m := range family.GetMetric() {
			if m.GetLabel()[0].GetValue() == string(reason) {
				n += m.GetCounter().GetValue()
			}
		}
	}
	return n
}

// numCompletedChecks returns the number of checks with any verdict.
func (f *detectorFixture) numCompletedChecks() int {
	metrics := make(chan prometheus.Metric, 1000)
	f.metrics.checks.Collect(metrics)
	close(metrics)
	total := 0.0
	for m := range metrics {
		total += testutil.ToFloat64(singleMetricCollector{m})
	}
	return int(total)
}

// singleMetricCollector adapts one metric to the prometheus.Collector
// interface.
type singleMetricCollector struct{ prometheus.Metric }

func (c singleMetricCollector) Describe(ch chan<- *prometheus.Desc) { ch <- c.Desc() }
func (c singleMetricCollector) Collect(ch chan<- prometheus.Metric) { ch <- c.Metric }

// numReads returns the number of Range requests that member i has received.
func (f *detectorFixture) numReads(i int) (n int) {
	f.cluster.Members[i].Update(func(m *membertest.Member) { n = m.NumReads })
	return n
}

// numMemberListRequests returns the total number of MemberList requests that
// the members have received.
func (f *detectorFixture) numMemberListRequests() (n int) {
	for _, m := range f.cluster.Members {
		m.Update(func(m *membertest.Member) { n += m.CallCounts[pb.Cluster_MemberList_FullMethodName] })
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
	f.cluster.Members[i].Update(func(m *membertest.Member) {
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

// A fakeStore holds the records of a fake member and logs its Range requests.
type fakeStore struct {
	mu sync.Mutex
	// kvs is sorted by key.
	kvs        []*mvccpb.KeyValue
	requestLog []string
}

// setKeys makes member i store exactly the given keys, which must be sorted.
func (f *detectorFixture) setKeys(i int, keys ...string) *fakeStore {
	s := &fakeStore{}
	for _, key := range keys {
		s.kvs = append(s.kvs, recordWithKey(key))
	}
	f.cluster.Members[i].Update(func(m *membertest.Member) { m.RangeFunc = s.serveRange })
	return s
}

func (s *fakeStore) serveRange(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	description := fmt.Sprintf("%q to %q limit %d", req.GetKey(), req.GetRangeEnd(), req.GetLimit())
	s.requestLog = append(s.requestLog, description)

	requested := kvcheck.Range{Key: req.GetKey(), End: req.GetRangeEnd()}
	resp := &pb.RangeResponse{}
	for _, kv := range s.kvs {
		if !requested.ContainsKey(kv.GetKey()) {
			continue
		}
		resp.Count++
		if req.GetLimit() == 0 || resp.Count <= req.GetLimit() {
			resp.Kvs = append(resp.Kvs, proto.Clone(kv).(*mvccpb.KeyValue))
		}
	}
	resp.More = resp.Count > int64(len(resp.Kvs))
	return resp, nil
}

// loggedRequests returns a description of each Range request received so far.
func (s *fakeStore) loggedRequests() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.requestLog)
}

func mustMarshal(m proto.Message) []byte {
	b, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return b
}

// responseHeader returns the header that m sends at the given revision.
func responseHeader(m *membertest.Member, revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: m.ClusterID, MemberId: uint64(m.ID), Revision: revision}
}

// callServedBy returns a successful client call to m.
func callServedBy(m *membertest.Member, method string, req, resp proto.Message) sampler.Call {
	return sampler.Call{
		Method:    method,
		Endpoint:  m.Endpoint(),
		Request:   mustMarshal(req),
		Responses: [][]byte{mustMarshal(resp)},
	}
}

// putCall returns a Put of the key "a" that the first member acknowledged at
// revision 7.
func (f *detectorFixture) putCall() sampler.Call {
	m := f.cluster.Members[0]
	req := &pb.PutRequest{Key: []byte("a"), Value: []byte("red")}
	return callServedBy(m, pb.KV_Put_FullMethodName, req, &pb.PutResponse{Header: responseHeader(m, 7)})
}

// getCall returns a read of the key "a" that the first member served at
// revision 10.
func (f *detectorFixture) getCall() sampler.Call {
	m := f.cluster.Members[0]
	resp := &pb.RangeResponse{Header: responseHeader(m, 10), Kvs: []*mvccpb.KeyValue{recordWithKey("a")}, Count: 1}
	return callServedBy(m, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("a")}, resp)
}

// rejectedTxnCall returns a transaction that the first member rejected.
func (f *detectorFixture) rejectedTxnCall(ops ...*pb.RequestOp) sampler.Call {
	return sampler.Call{
		Method:   pb.KV_Txn_FullMethodName,
		Endpoint: f.cluster.Members[0].Endpoint(),
		Request:  mustMarshal(&pb.TxnRequest{Success: ops}),
		Code:     int(codes.OutOfRange),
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
