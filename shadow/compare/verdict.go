package compare

import (
	"bytes"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

func inconclusiveResult(reason Reason) Result { return Result{Reason: reason} }

// Responses returns the verdict on two rounds of responses for r. It
// sets only the Verdict, Reason and Differences of the result.
//
// A serializable Range at a revision R ≥ 2 is a pure function of the raft log.
// A member that has not applied R returns ErrFutureRev, a member that has
// compacted past R returns ErrCompacted, and every other healthy member returns
// byte-identical key-values. Two successful responses at the same R that differ
// in a key's presence, value, create revision, mod revision, version or lease
// therefore prove that the members' states differ. The proof assumes nothing
// about lag, elections, compaction or defragmentation.
//
// second is nil if the members have been read only once. A mismatch is then
// inconclusive with the reason [NotConfirmed], and the caller should perform a
// second round.
func Responses(r Range, first, second []Response) Result {
	if r.Revision < minComparableRevision {
		return inconclusiveResult(NoRevision)
	}

	successful := SuccessfulResponses(first)
	keys := differingKeys(successful)
	if len(keys) == 0 {
		return resultWithoutMismatch(first, successful)
	}

	// Judge each key by the members that repeated their record. A member that fails the second round
	// is left out, and does not hide a difference between the remaining members.
	var differences []divergence.Finding
	var unconfirmedReason Reason
	for _, key := range keys {
		confirmed, reason := confirmedResponses(successful, second, key)
		if d, differs := groupByRecord(confirmed, key); differs {
			d.Revision = r.Revision
			differences = append(differences, d)
		} else {
			unconfirmedReason = reason
		}
	}

	if len(differences) == 0 {
		return inconclusiveResult(unconfirmedReason)
	}
	return Result{Verdict: divergence.Divergent, Reason: unconfirmedReason, Differences: differences}
}

// HasMismatch reports whether the successful responses of a first round differ
// in any key, in which case a second round can confirm a divergence.
func HasMismatch(first []Response) bool { return len(differingKeys(SuccessfulResponses(first))) > 0 }

// resultWithoutMismatch returns the result for responses that do not differ. It
// is consistent only if there are at least two responses, and all of them are
// successful and free of ambiguous keys.
func resultWithoutMismatch(all, successful []Response) Result {
	for _, resp := range all {
		switch {
		case resp.Status != OK:
			return inconclusiveResult(resp.Status.Reason())
		case len(resp.AmbiguousKeys) > 0:
			return inconclusiveResult(InvalidResponse.Reason())
		}
	}
	if len(successful) < 2 {
		return inconclusiveResult(TooFewMembers)
	}
	return Result{Verdict: divergence.Consistent}
}

// SuccessfulResponses returns a new slice of the responses that can be compared, which have the
// status OK.
func SuccessfulResponses(responses []Response) []Response {
	var successful []Response
	for _, resp := range responses {
		if resp.Status == OK {
			successful = append(successful, resp)
		}
	}
	return successful
}

// confirmedResponses returns the responses from the first round whose member
// returned the same record for key in the second round, on the same connection.
// If any response is not confirmed, it also returns the reason for the
// last such response.
func confirmedResponses(first, second []Response, key []byte) ([]Response, Reason) {
	var confirmed []Response
	var reason Reason
	for _, resp := range first {
		reread, found := findResponse(second, resp.MemberID)
		switch {
		case !found:
			reason = NotConfirmed
		case reread.Status != OK:
			reason = reread.Status.Reason()
		case reread.Conn != resp.Conn:
			reason = ConnChanged.Reason()
		case divergence.DifferingFields(findKV(resp.KVs, key), findKV(reread.KVs, key)) != 0:
			reason = ChangedOnReread
		default:
			confirmed = append(confirmed, resp)
		}
	}
	return confirmed, reason
}

// findResponse returns the given member's response, if there is one.
func findResponse(responses []Response, memberID quorum.MemberID) (Response, bool) {
	for _, resp := range responses {
		if resp.MemberID == memberID {
			return resp, true
		}
	}
	return Response{}, false
}

// differingKeys returns, in ascending order, the keys whose records are not the
// same in all responses. It omits keys that are ambiguous in any response.
func differingKeys(successful []Response) [][]byte {
	if len(successful) < 2 {
		return nil
	}

	// If any two responses differ on a key, at least one of them differs from the first response.
	var keys [][]byte
	for _, resp := range successful[1:] {
		keys = appendDifferingKeys(keys, successful[0].KVs, resp.KVs)
	}
	return removeAmbiguousKeys(keys, successful)
}

// removeAmbiguousKeys sorts and deduplicates keys in place, and removes the
// keys that are ambiguous in any of the responses.
func removeAmbiguousKeys(keys [][]byte, responses []Response) [][]byte {
	slices.SortFunc(keys, bytes.Compare)
	keys = slices.CompactFunc(keys, bytes.Equal)
	for _, resp := range responses {
		if len(resp.AmbiguousKeys) > 0 {
			keys = slices.DeleteFunc(keys, func(key []byte) bool {
				_, isAmbiguous := slices.BinarySearchFunc(resp.AmbiguousKeys, key, bytes.Compare)
				return isAmbiguous
			})
		}
	}
	return keys
}

// appendDifferingKeys appends to keys every key that is in only one of a and b,
// or has different records in them. Both must be sorted by key.
func appendDifferingKeys(keys [][]byte, a, b []KV) [][]byte {
	for len(a) > 0 || len(b) > 0 {
		var order int
		switch {
		case len(a) == 0:
			order = 1
		case len(b) == 0:
			order = -1
		default:
			order = bytes.Compare(a[0].Key, b[0].Key)
		}

		switch {
		case order < 0:
			keys = append(keys, a[0].Key)
			a = a[1:]
		case order > 0:
			keys = append(keys, b[0].Key)
			b = b[1:]
		default:
			if divergence.DifferingFields(&a[0], &b[0]) != 0 {
				keys = append(keys, a[0].Key)
			}
			a = a[1:]
			b = b[1:]
		}
	}
	return keys
}

// findKV returns the record for key, or nil if there is none. kvs must be
// sorted by key.
func findKV(kvs []KV, key []byte) *KV {
	i, found := slices.BinarySearchFunc(kvs, key, func(kv KV, key []byte) int { return bytes.Compare(kv.Key, key) })
	if !found {
		return nil
	}
	return &kvs[i]
}

// groupByRecord groups the members by the record that they returned for key,
// and reports whether there is more than one group.
func groupByRecord(responses []Response, key []byte) (divergence.Finding, bool) {
	d := divergence.Finding{Rule: divergence.RuleKey, Key: key}
	for _, resp := range responses {
		addMember(&d, resp.MemberID, findKV(resp.KVs, key))
	}
	sortGroups(d.Groups)
	return d, len(d.Groups) > 1
}

// addMember adds a member to the group whose record equals kv, creating that
// group if necessary. It also adds to d.Fields the fields in which kv differs
// from the records of the other groups.
func addMember(d *divergence.Finding, memberID quorum.MemberID, kv *KV) {
	foundGroup := false
	for i := range d.Groups {
		fields := divergence.DifferingFields(d.Groups[i].KV, kv)
		d.Fields |= fields
		if fields == 0 {
			d.Groups[i].Members = append(d.Groups[i].Members, memberID)
			foundGroup = true
		}
	}
	if !foundGroup {
		d.Groups = append(d.Groups,
			divergence.Group{Members: []quorum.MemberID{memberID}, State: divergence.State{KV: kv}})
	}
}

// sortGroups orders the groups by descending size and then by lowest member ID,
// so that the result does not depend on the order of the responses.
func sortGroups(groups []divergence.Group) {
	for _, g := range groups {
		slices.Sort(g.Members)
	}
	slices.SortStableFunc(groups, func(a, b divergence.Group) int {
		if len(a.Members) != len(b.Members) {
			return len(b.Members) - len(a.Members)
		}
		if a.Members[0] < b.Members[0] {
			return -1
		}
		return 1
	})
}
