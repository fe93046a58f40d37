package e2e

import (
	"bytes"
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// maxRaceAttempts limits how often a test tries to provoke a race in etcd. Nearly
// every attempt succeeds.
const maxRaceAttempts = 20

// TestEtcd_SendsEarlyProgressNotification reproduces, without Parallax, the race
// behind the reason early_progress_notification. If it fails for a new etcd
// version, that version has fixed the race.
func TestEtcd_SendsEarlyProgressNotification(t *testing.T) {
	forEachSingleMember(t, func(t *testing.T, client *clientv3.Client) {
		repeatUntilProvoked(t, func() bool { return provokeEarlyProgress(t, client) })
		repeatUntilProvoked(t, func() bool { return provokeProgressBeforeStart(t, client) })
	})
}

// TestEtcd_SendsEventsOfCanceledWatchToReusedID reproduces, without Parallax, why
// the watch rules skip a watch that reuses the ID of a canceled one.
func TestEtcd_SendsEventsOfCanceledWatchToReusedID(t *testing.T) {
	forEachSingleMember(t, func(t *testing.T, client *clientv3.Client) {
		repeatUntilProvoked(t, func() bool { return provokeForeignEvents(t, client) })
	})
}

// TestViolations_DoNotOpenIncidentsOrDrainMembers checks that clients cannot
// affect Parallax or other clients by provoking real violations or by sending
// malformed watch requests.
func TestViolations_DoNotOpenIncidentsOrDrainMembers(t *testing.T) {
	for _, test := range []struct {
		version string
		provoke func(*testing.T, *clientv3.Client) bool
		reason  string
	}{
		{binary.Etcd36, provokeEarlyProgress, parallax.EarlyProgressNotification},
		{binary.Etcd355, provokeIssue15220, "event_after_progress_notification"},
	} {
		t.Run(test.version, func(t *testing.T) {
			t.Parallel()
			env := harness.Start(t, harness.Options{
				Cluster:  cluster.Options{Version: test.version},
				Parallax: parallax.Options{Race: true, Flags: []string{parallax.WatchCompletenessFlag}},
			})
			c, p := env.Cluster, env.Parallax
			for _, m := range c.Members {
				waitForRoutingState(t, p, m, inRotation)
			}
			goodClients := harness.StartCheckingClients(t, p.ClientURL, "/honest", 3)

			// Attack only one member, so that it differs from the majority.
			attacker := connectWithSmallWindow(t, p.ClientURL)
			const numViolations = 3
			for range numViolations {
				repeatUntilProvoked(t, func() bool { return test.provoke(t, attacker) })
			}
			repeatUntilProvoked(t, func() bool { return provokeForeignEvents(t, attacker) })
			for name, message := range malformedWatchRequests(t) {
				want := watchAfterRawRequest(t, c.Client(), message)
				if got := watchAfterRawRequest(t, attacker, message); got != want {
					t.Errorf("%s: got %v through Parallax, and %v directly", name, got, want)
				}
			}

			harness.Eventually(t, "the violations and malformed requests to be counted", func() bool {
				samples := harness.Metrics(t, p)
				return parallax.Sum(samples, parallax.GuaranteeViolationsMetric, `reason="`+test.reason+`"`) >=
					numViolations && parallax.Sum(samples, parallax.GuaranteeSkippedMetric, `reason="unsupported"`) > 0
			})
			// Give Parallax the opportunity to react.
			waitForMonitorPolls(t, p)
			goodClients.WaitForRounds(t, 10)
			goodClients.Stop(t)

			harness.AssertNoDivergence(t, p)
			for _, m := range c.Members {
				waitForRoutingState(t, p, m, inRotation)
			}
			if n := harness.SumMetric(t, p, "parallax_proxy_connections_drained_total"); n > 0 {
				t.Errorf("Parallax drained %v connections", n)
			}
			if n := harness.SumMetric(t, p, "parallax_proxy_tap_failures_total", `reason="panic"`); n > 0 {
				t.Errorf("%v taps have panicked", n)
			}
			if test.reason == parallax.EarlyProgressNotification {
				harness.AssertNoViolations(t, p)
			}
		})
	}
}

// forEachSingleMember runs test with a direct client of each supported version.
func forEachSingleMember(t *testing.T, test func(*testing.T, *clientv3.Client)) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			c := cluster.StartT(t, cluster.Options{Version: version, Size: 1})
			test(t, connectWithSmallWindow(t, c.Members[0].ClientURL))
		})
	}
}

// connectWithSmallWindow returns a client with a fixed flow control window, so
// that a member cannot send on a stream that the client does not read.
func connectWithSmallWindow(t *testing.T, url string) *clientv3.Client {
	t.Helper()
	client, err := cluster.Connect([]string{url}, nil, grpc.WithInitialWindowSize(64<<10))
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func repeatUntilProvoked(t *testing.T, provoke func() bool) {
	t.Helper()
	for range maxRaceAttempts {
		if provoke() {
			return
		}
	}
	t.Fatalf("etcd behaved correctly in %d attempts", maxRaceAttempts)
}

// provokeEarlyProgress requests a progress notification on a stream with a
// backlog, and then adds a watch for past events. etcd queues the notification
// behind the backlog, but the confirmation of the new watch overtakes both. It
// reports whether that watch received the notification before its events.
func provokeEarlyProgress(t *testing.T, client *clientv3.Client) bool {
	s := openWatchStream(t, client)
	defer s.cancel()
	revision := s.put("/past", "v")
	s.buildBacklog(1)
	s.send(progressRequest, createRequest(2, "/past", revision))
	return s.receivesProgressBeforeEvent(2)
}

// provokeProgressBeforeStart provokes the same race as provokeEarlyProgress for a
// watch that starts at a future revision. It reports whether that watch received
// a notification for an earlier revision.
func provokeProgressBeforeStart(t *testing.T, client *clientv3.Client) bool {
	const startRevision = 1 << 40
	s := openWatchStream(t, client)
	defer s.cancel()
	s.buildBacklog(1)
	s.send(progressRequest, createRequest(2, "/future", startRevision))

	for isCreated := false; ; {
		resp := s.receive()
		isCreated = isCreated || resp.Created
		if resp.WatchId == clientv3.InvalidWatchID {
			return isCreated && resp.Header.Revision < startRevision-1
		}
	}
}

// provokeIssue15220 requests a progress notification while a watch is catching
// up, which old etcd versions send immediately. It reports whether the
// notification preceded the events.
func provokeIssue15220(t *testing.T, client *clientv3.Client) bool {
	s := openWatchStream(t, client)
	defer s.cancel()
	s.send(createRequest(1, "/past", s.put("/past", "v")), progressRequest)
	return s.receivesProgressBeforeEvent(1)
}

// provokeForeignEvents replaces a watch that has a backlog by one with the same
// ID and another key. It reports whether the new watch received an old event.
func provokeForeignEvents(t *testing.T, client *clientv3.Client) bool {
	const id = 1
	s := openWatchStream(t, client)
	defer s.cancel()
	revision := s.put("/past", "v")
	s.buildBacklog(id)
	cancelRequest := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
	s.send(&pb.WatchRequest{RequestUnion: cancelRequest}, createRequest(id, "/past", revision))

	for isReplaced := false; ; {
		resp := s.receive()
		isReplaced = isReplaced || resp.Created
		if isReplaced && len(resp.Events) > 0 {
			return string(resp.Events[0].Kv.Key) != "/past"
		}
	}
}

var progressRequest = &pb.WatchRequest{
	RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
}

func createRequest(id int64, key string, startRevision int64) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{WatchId: id, Key: []byte(key), StartRevision: startRevision}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// A watchStream is a watch stream whose methods fail the test on any error.
type watchStream struct {
	t      *testing.T
	client *clientv3.Client
	stream pb.Watch_WatchClient
	cancel context.CancelFunc
}

func openWatchStream(t *testing.T, client *clientv3.Client) *watchStream {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.WaitForReady(true))
	if err != nil {
		cancel()
		t.Fatal(err)
	}
	return &watchStream{t: t, client: client, stream: stream, cancel: cancel}
}

func (s *watchStream) put(key, value string) (revision int64) {
	s.t.Helper()
	resp, err := s.client.Put(s.stream.Context(), key, value)
	require.NoError(s.t, err)
	return resp.Header.Revision
}

func (s *watchStream) send(requests ...*pb.WatchRequest) {
	s.t.Helper()
	for _, req := range requests {
		require.NoError(s.t, s.stream.Send(req))
	}
}

func (s *watchStream) receive() *pb.WatchResponse {
	s.t.Helper()
	resp, err := s.stream.Recv()
	require.NoError(s.t, err)
	return resp
}

// buildBacklog creates a watch and causes more events than flow control admits,
// but fewer than the 128 responses that etcd queues for a stream.
func (s *watchStream) buildBacklog(id int64) {
	s.t.Helper()
	s.send(createRequest(id, "/backlog", 0))
	s.receive()
	for range 40 {
		s.put("/backlog", strings.Repeat("v", 32<<10))
	}
}

// receivesProgressBeforeEvent reads up to the first event of a watch. It reports
// whether a progress notification that arrived after the creation of the watch
// had already covered the revision of that event.
func (s *watchStream) receivesProgressBeforeEvent(id int64) bool {
	s.t.Helper()
	var isCreated bool
	var progressRevision int64
	for {
		switch resp := s.receive(); {
		case resp.WatchId == id && resp.Created:
			isCreated = true
		case resp.WatchId == clientv3.InvalidWatchID && isCreated:
			progressRevision = resp.Header.Revision
		case resp.WatchId == id && len(resp.Events) > 0:
			// Parallax inspects a response after it has relayed it, and not at all if the
			// stream has been canceled by then. A later response shows that it has finished.
			s.put("/barrier", "v")
			return resp.Events[0].Kv.ModRevision <= progressRevision
		}
	}
}

// malformedWatchRequests returns invalid, ambiguous and oversized messages.
func malformedWatchRequests(t *testing.T) map[string][]byte {
	valid := marshalWatchRequest(t, createRequest(1, "/past", 1))
	return map[string][]byte{
		"empty":               {},
		"truncated":           valid[:len(valid)-3],
		"endless varint":      bytes.Repeat([]byte{0xff}, 20),
		"wrong wire type":     {0x08, 0x01},
		"huge length":         {0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f},
		"unknown group":       slices.Concat([]byte{0x7b, 0x7c}, valid),
		"two creates":         slices.Concat(valid, marshalWatchRequest(t, createRequest(2, "/backlog", 0))),
		"create and progress": slices.Concat(valid, marshalWatchRequest(t, progressRequest)),
		"truncated field tag": slices.Concat([]byte{0x8a, 0x80, 0x80, 0x80, 0x80, 0x01}, valid[1:]),
		"negative ID":         marshalWatchRequest(t, createRequest(-2, "/past", 1)),
		"negative revision":   marshalWatchRequest(t, createRequest(1, "/past", -5)),
		"key of 1 MiB":        marshalWatchRequest(t, createRequest(1, strings.Repeat("k", 1<<20), 0)),
		"key of 3 MiB":        marshalWatchRequest(t, createRequest(1, strings.Repeat("k", 3<<20), 0)),
	}
}

func marshalWatchRequest(t *testing.T, req *pb.WatchRequest) []byte {
	t.Helper()
	data, err := proto.Marshal(req)
	require.NoError(t, err)
	return data
}

// watchAfterRawRequest sends message on a new stream, followed by a valid watch.
// It returns OK if that watch receives an event, and otherwise the status with
// which the stream ended.
func watchAfterRawRequest(t *testing.T, client *clientv3.Client, message []byte) codes.Code {
	t.Helper()
	const id = 100
	s := openWatchStream(t, client)
	defer s.cancel()
	revision := s.put("/past", "v")

	// The encoder copies unknown fields verbatim. If the member has already ended
	// the stream, Send fails and Recv returns the status.
	raw := &pb.WatchRequest{}
	raw.ProtoReflect().SetUnknown(message)
	_ = s.stream.Send(raw)
	_ = s.stream.Send(createRequest(id, "/past", revision))
	for {
		resp, err := s.stream.Recv()
		if status.Code(err) == codes.DeadlineExceeded {
			t.Fatal(err)
		}
		if err != nil || (resp.WatchId == id && len(resp.Events) > 0) {
			return status.Code(err)
		}
	}
}
