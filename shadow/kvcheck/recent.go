package kvcheck

import (
	"encoding/binary"
	"hash/maphash"
	"slices"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const (
	// maxRecentRanges and maxRecentBytes limit the size of a recentResponses.
	maxRecentRanges = 2048
	maxRecentBytes  = 2 << 20
	// recentKVOverheadBytes estimates the memory that a retained record uses in
	// addition to its key.
	recentKVOverheadBytes = 96
)

// recentResponses retains the responses to the latest requests, in order to
// find mismatches between responses that belong to different comparisons. A
// write and a read of one key often cause two comparisons of the same range at
// the same revision. If the members are unavailable in turn, each comparison
// sees only one side of a divergence.
//
// Such a mismatch is never evidence of divergence. It only keeps the cluster
// from being reported as consistent until the key has been compared again.
//
// A recentResponses is safe for concurrent use.
type recentResponses struct {
	seed maphash.Seed

	mu        sync.Mutex
	byRequest *simplelru.LRU[requestID, []recentResponse]
	// bytes is the estimated size of byRequest.
	bytes int
}

// A requestID identifies the requests to which all healthy members return the
// same records, apart from truncation by a limit.
type requestID struct {
	key, end string
	revision int64
	keysOnly bool
}

// A recentResponse is a successful response in which each value is replaced by
// its hash.
type recentResponse struct {
	Response
	member *cluster.Member
}

func newRecentResponses() *recentResponses {
	r := &recentResponses{seed: maphash.MakeSeed()}
	onEvict := func(id requestID, responses []recentResponse) { r.bytes -= retainedBytes(id, responses) }
	r.byRequest, _ = simplelru.NewLRU(maxRecentRanges, onEvict) // fails only if the size is not positive
	return r
}

// add compares m's successful response to req with the retained responses of
// the other members. It returns the keys on which it differs from one of them,
// and the ID of that member. It ignores responses from connections that have
// ended, because the member may have been restored since.
//
// After a mismatch, all responses to req are discarded. Otherwise they would
// cause the mismatch to be reported again after the member has been repaired.
func (r *recentResponses) add(
	m *cluster.Member, req rangeRequest, resp Response,
) (keys [][]byte, otherID quorum.MemberID) {
	resp.KVs = slices.Clone(resp.KVs)
	for i, kv := range resp.KVs {
		resp.KVs[i].Value = binary.BigEndian.AppendUint64(nil, maphash.Bytes(r.seed, kv.Value))
	}
	id := requestID{string(req.Key), string(req.End), req.Revision, req.KeysOnly}

	r.mu.Lock()
	defer r.mu.Unlock()
	responses, _ := r.byRequest.Peek(id)
	r.byRequest.Remove(id)
	responses = slices.DeleteFunc(responses, func(other recentResponse) bool {
		return other.MemberID == resp.MemberID || other.member.Epoch() != other.Epoch
	})
	for _, other := range responses {
		if keys := mismatchedKeys(req.Range, other.Response, resp); len(keys) > 0 {
			return keys, other.MemberID
		}
	}

	responses = append(responses, recentResponse{resp, m})
	r.byRequest.Add(id, responses)
	r.bytes += retainedBytes(id, responses)
	for r.bytes > maxRecentBytes {
		r.byRequest.RemoveOldest()
	}
	return nil, 0
}

// retainedBytes estimates the memory that the responses to one request use.
func retainedBytes(id requestID, responses []recentResponse) int {
	size := len(id.key) + len(id.end)
	for _, resp := range responses {
		for _, kv := range resp.KVs {
			size += len(kv.Key) + recentKVOverheadBytes
		}
		for _, key := range resp.AmbiguousKeys {
			size += len(key) + recentKVOverheadBytes
		}
	}
	return size
}

// mismatchedKeys returns the keys on which two responses differ, within the
// part of r that both of them cover.
func mismatchedKeys(r Range, a, b Response) [][]byte {
	pair := []Response{a, b}
	truncateToShortest(r, pair)
	return differingKeys(SuccessfulResponses(pair))
}
