package kvcheck

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// An Agreement lists which members responded to a comparison, and on which keys
// they agreed. Unlike a [verify.Verdict], it makes no claim about the members that did
// not respond. The zero value has no members and no equal keys.
type Agreement struct {
	keys      Range
	responses []Response // only successful ones
	keysOnly  bool
}

// Agreement returns the agreement between the members whose responses could be
// compared. It is empty if those responses have a mismatch that was not
// confirmed for any key.
func (r Result) Agreement() Agreement {
	if r.Verdict == verify.Inconclusive && HasMismatch(r.Responses) {
		return Agreement{}
	}
	return Agreement{keys: r.Range, responses: SuccessfulResponses(r.Responses), keysOnly: r.keysOnly}
}

// Members returns the IDs of the members that responded.
func (a Agreement) Members() []quorum.MemberID {
	ids := make([]quorum.MemberID, len(a.responses))
	for i, resp := range a.responses {
		ids[i] = resp.MemberID
	}
	return ids
}

// KVs returns the records that the first member returned. For a key on which
// the members agree, that is every member's record.
func (a Agreement) KVs() []KV {
	if len(a.responses) == 0 {
		return nil
	}
	return a.responses[0].KVs
}

// KeyEqual reports whether at least two members responded, and all of those
// store the same record for key or none of them has the key. This can be true
// in a divergent result, for a key that lies between the divergent ones.
func (a Agreement) KeyEqual(key []byte) bool { return !a.keysOnly && a.KeyMetadataEqual(key) }

// KeyMetadataEqual is like KeyEqual, except that it also accepts a keys-only
// comparison, in which only the revisions and the version were compared.
func (a Agreement) KeyMetadataEqual(key []byte) bool {
	if len(a.responses) < 2 || !a.keys.ContainsKey(key) {
		return false
	}
	if len(removeAmbiguousKeys([][]byte{key}, a.responses)) == 0 {
		return false
	}
	return !slices.ContainsFunc(a.responses, func(resp Response) bool {
		return verify.DifferingFields(findKV(a.KVs(), key), findKV(resp.KVs, key)) != 0
	})
}
