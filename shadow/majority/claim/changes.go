package claim

// This file picks the claims with which a write can be read back.

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// maxPuts limits the [Put] claims of one write. A member that has skipped a write, or has taken another branch,
// almost always differs in the first.
const maxPuts = 4

// Changes returns claims about what the branch that ran has changed: its first few puts, and its first
// deletion of at least one key. They have no Content. Changes must be called after the whole response.
func (x *Extractor) Changes() []Claim { return x.changes }

// ChangedNothing reports whether the response shows that a request that could write has left the member's
// revision alone, as a transaction whose condition fails usually does.
func (x *Extractor) ChangedNothing() bool { return x.changedNothing }

// addChange adds a claim of the kind Put or Deletion, unless there are enough of that kind.
func (x *Extractor) addChange(c Claim) {
	numPuts := len(x.changes)
	hasDeletion := slices.ContainsFunc(x.changes, func(earlier Claim) bool { return earlier.Kind == Deletion })
	if hasDeletion {
		numPuts--
	}

	hasRoom := (c.Kind == Put && numPuts < maxPuts) || (c.Kind == Deletion && !hasDeletion)
	if hasRoom && len(c.Key) > 0 {
		x.changes = append(x.changes, c)
	}
}

// IsPutIn reports whether resp, a read of the key of a [Put] claim, has a record that was written at the
// claim's revision.
func (c Claim) IsPutIn(resp *pb.RangeResponse) bool {
	return len(resp.GetKvs()) == 1 && resp.GetKvs()[0].GetModRevision() == c.Revision
}
