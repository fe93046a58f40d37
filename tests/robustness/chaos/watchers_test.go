package chaos

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// numWatchClients is the number of clients that open watch streams. Each
	// has its own connection, and one stream at a time.
	numWatchClients = 4

	// maxWatchesPerStream limits the load that a stream puts on a member.
	maxWatchesPerStream = 12

	// maxStreamLifetime is longer than most faults, so that streams also
	// outlive pauses, elections and snapshot transfers.
	maxStreamLifetime = 15 * time.Second

	// watchWindowSize fixes the HTTP/2 flow control window, which gRPC would
	// otherwise enlarge until a slow reader no longer blocks the member.
	watchWindowSize = 64 << 10
)

// watchStats counts the watch responses by the feature that they exercise. It
// is safe for concurrent use.
type watchStats struct {
	mu     sync.Mutex
	counts map[string]int
}

func (s *watchStats) add(feature string, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counts == nil {
		s.counts = make(map[string]int)
	}
	s.counts[feature] += n
}

func (s *watchStats) snapshot() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.counts)
}

func (s *watchStats) record(resp *pb.WatchResponse) {
	switch {
	case resp.Created && resp.Canceled:
		s.add("refused", 1)
	case resp.Created:
		s.add("created", 1)
	case resp.CompactRevision != 0:
		s.add("compacted", 1)
	case resp.Canceled:
		s.add("canceled", 1)
	case resp.Fragment:
		s.add("fragments", 1)
	case len(resp.Events) == 0 && resp.WatchId == clientv3.InvalidWatchID:
		s.add("requested_progress", 1)
	case len(resp.Events) == 0:
		s.add("periodic_progress", 1)
	}
	s.add("events", len(resp.Events))
	if slices.ContainsFunc(resp.Events, func(e *clientv3.Event) bool { return e.PrevKv != nil }) {
		s.add("prev_kv", 1)
	}
}

// startWatchClients starts background clients that use every watch option
// through Parallax. They use gRPC directly, because clientv3 cannot choose watch
// IDs and always reads responses promptly. They do not verify the responses.
func (e *chaosEnv) startWatchClients() {
	streams := load.Start(e.t.Context())
	streams.Timeout = 0 // each stream has a random lifetime
	for i := range uint64(numWatchClients) {
		c := e.connectToParallax(grpc.WithInitialWindowSize(watchWindowSize))
		rng := rand.New(rand.NewPCG(e.seed, numTrafficClients+i))
		streams.Go(100*time.Millisecond, func(ctx context.Context, _ int) error {
			return e.runWatchStream(ctx, c, rng)
		})
	}
	e.t.Cleanup(streams.Stop)
}

// runWatchStream opens a watch stream, and sends random requests on it for a
// random time or until it fails.
func (e *chaosEnv) runWatchStream(ctx context.Context, c *clientv3.Client, rng *rand.Rand) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second+randomDuration(rng, maxStreamLifetime))
	defer cancel()
	s := &watchStream{rng: rng, stats: &e.watchStats, idPolicy: pick(rng, assignedIDs, increasingIDs, reusedIDs)}
	if s.isSlow = rng.IntN(3) == 0; s.isSlow {
		e.watchStats.add("slow_streams", 1)
	}
	if rng.IntN(2) == 0 {
		ctx = clientv3.WithRequireLeader(ctx)
	}

	// Without a token, the client has the identity of Parallax's certificate.
	if e.auth && rng.IntN(3) > 0 {
		login, err := c.Authenticate(ctx, restrictedUser, restrictedPassword)
		if err != nil {
			return err
		}
		ctx = cluster.WithToken(ctx, login.Token)
	}
	current, err := c.Get(ctx, permittedPrefix)
	if err != nil {
		return err
	}
	s.revision = current.Header.Revision
	s.stream, err = pb.NewWatchClient(c.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return err
	}

	var receiver sync.WaitGroup
	defer receiver.Wait()
	defer cancel()
	receiverRNG := rand.New(rand.NewPCG(rng.Uint64(), 0))
	receiver.Go(func() {
		s.receive(ctx, receiverRNG)
		cancel()
	})
	// Some streams change their watches constantly, and others rarely.
	maxDelay := pick(rng, 20*time.Millisecond, 200*time.Millisecond, time.Second)
	for ctx.Err() == nil {
		for _, req := range s.nextRequests() {
			if err := s.stream.Send(req); err != nil {
				return err
			}
		}
		wait.Sleep(ctx, randomDuration(rng, maxDelay))
	}
	return nil
}

// An idPolicy determines how the watches of a stream get their IDs.
type idPolicy int

const (
	assignedIDs   idPolicy = iota // etcd assigns every ID
	increasingIDs                 // the client chooses a new, higher ID for every watch
	reusedIDs                     // both choose IDs, and the client reuses those of canceled watches
)

// A watchStream is one gRPC stream that several watches share.
type watchStream struct {
	stream   pb.Watch_WatchClient
	stats    *watchStats
	isSlow   bool // the receiver stops reading from time to time
	idPolicy idPolicy

	mu             sync.Mutex
	rng            *rand.Rand
	revision       int64   // the highest revision that the client has seen
	activeIDs      []int64 // the watches that were created and not canceled
	numPending     int     // the number of create requests without a response
	lastExplicitID int64
}

// receive reads responses until the stream fails.
func (s *watchStream) receive(ctx context.Context, rng *rand.Rand) {
	for {
		resp, err := s.stream.Recv()
		if err != nil {
			return
		}
		s.stats.record(resp)
		s.mu.Lock()
		s.revision = max(s.revision, resp.GetHeader().GetRevision())
		if resp.Created {
			s.numPending--
		}
		if resp.Created && !resp.Canceled {
			s.activeIDs = append(s.activeIDs, resp.WatchId)
		}
		s.mu.Unlock()

		if s.isSlow && rng.IntN(200) == 0 {
			wait.Sleep(ctx, randomDuration(rng, 4*time.Second))
		}
	}
}

// nextRequests returns random requests to send back to back.
func (s *watchStream) nextRequests() []*pb.WatchRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	progress := &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	}
	hasRoom := len(s.activeIDs)+s.numPending < maxWatchesPerStream

	switch choice := s.rng.IntN(10); {
	case choice < 4 && hasRoom:
		return []*pb.WatchRequest{s.create(s.randomWatch())}
	case choice == 4 && hasRoom:
		return []*pb.WatchRequest{progress, s.create(s.randomWatch()), progress}
	case choice == 5 && hasRoom:
		return []*pb.WatchRequest{s.create(s.invalidWatch())}
	case choice < 8 && len(s.activeIDs) > 0:
		i := s.rng.IntN(len(s.activeIDs))
		id := s.activeIDs[i]
		s.activeIDs = slices.Delete(s.activeIDs, i, i+1)
		requests := []*pb.WatchRequest{{
			RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}},
		}}
		if s.idPolicy == reusedIDs && s.rng.IntN(2) == 0 {
			s.stats.add("reused_ids", 1)
			replacement := s.randomWatch()
			replacement.WatchId = id
			requests = append(requests, s.create(replacement))
		}
		return requests
	}
	return []*pb.WatchRequest{progress}
}

// create returns the request that creates watch. The caller must hold s.mu.
func (s *watchStream) create(watch *pb.WatchCreateRequest) *pb.WatchRequest {
	s.numPending++
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch}}
}

// randomWatch returns a watch with random options. The caller must hold s.mu.
func (s *watchStream) randomWatch() *pb.WatchCreateRequest {
	const (
		noPut    = pb.WatchCreateRequest_NOPUT
		noDelete = pb.WatchCreateRequest_NODELETE
	)
	rng := s.rng
	prefixRange := func(prefix string) [2]string { return [2]string{prefix, clientv3.GetPrefixRangeEnd(prefix)} }
	namespace := fmt.Sprintf("/registry/pods/ns-%d/", rng.IntN(numTrafficClients))
	keys := pick(rng,
		[2]string{namespace + "pod-1", ""},
		[2]string{namespace + "pod-1", namespace + "pod-2"},
		prefixRange(namespace),
		prefixRange(largeValuePrefix),
		prefixRange(permittedPrefix),
		prefixRange(permittedPrefix+"never-written/"),
		// The restricted user is not allowed to watch the remaining ranges.
		[2]string{namespace, "\x00"},
		[2]string{"", "\x00"},
	)

	watch := &pb.WatchCreateRequest{
		Key:      []byte(keys[0]),
		RangeEnd: []byte(keys[1]),
		StartRevision: pick(rng,
			0, 0, s.revision, s.revision+1,
			s.revision+1+rng.Int64N(200),
			max(1, s.revision-rng.Int64N(50)),
			max(1, s.revision-rng.Int64N(1500)), // often compacted, or more than one batch of events
		),
		PrevKv:         rng.IntN(2) == 0,
		Fragment:       rng.IntN(2) == 0,
		ProgressNotify: rng.IntN(2) == 0,
		Filters:        pick(rng, nil, nil, nil, filters{noPut}, filters{noDelete}, filters{noPut, noDelete}),
	}
	switch {
	case s.idPolicy == increasingIDs:
		s.lastExplicitID += 1 + rng.Int64N(3)
		watch.WatchId = s.lastExplicitID
	case s.idPolicy == reusedIDs && rng.IntN(2) == 0:
		watch.WatchId = rng.Int64N(2 * maxWatchesPerStream)
	}
	return watch
}

type filters = []pb.WatchCreateRequest_FilterType

// invalidWatch returns a watch that etcd normally refuses to create. The caller
// must hold s.mu.
func (s *watchStream) invalidWatch() *pb.WatchCreateRequest {
	watch := s.randomWatch()
	switch choice := s.rng.IntN(3); {
	case choice == 0 && len(s.activeIDs) > 0:
		watch.WatchId = pick(s.rng, s.activeIDs...)
	case choice == 1:
		watch.StartRevision = -1
	default:
		watch.Key, watch.RangeEnd = []byte(permittedPrefix+"b"), []byte(permittedPrefix+"a")
	}
	return watch
}

func pick[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

func randomDuration(rng *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(limit)))
}
