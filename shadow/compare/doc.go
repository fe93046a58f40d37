// Package compare implements the key comparison: it reads a range of keys from every etcd member at
// the same revision and reports the keys that differ. Healthy members return identical records at a
// given revision, or an error if they have not reached that revision or have compacted it.
//
// # Terms
//
//   - A record is a key with its value, revisions, version and lease. See [KV].
//   - A round is one read of the same range from each member in turn.
//   - A mismatch is a difference between responses. A confirmed mismatch is a [divergence.Finding].
//   - Revisions are skewed if members reach different revisions by applying the same raft entries,
//     for example because one member skipped a write.
//   - A read is broken if its connection is lost, in which case it may have crashed the member.
//
// Most reads have one of three purposes. A sample compares a key that a client has just used. The
// scan pages through all keys. Verification, which --wait-for-majority enables, compares a response
// while the proxy holds it back; a key on which the members then disagree is disputed. Package
// majority sends the verification reads itself, but shares this package's [Breaker].
//
// # Life of a comparison
//
// Suppose that m3 has lost the key "b", and [Comparer.Compare] is called for ["a", "z").
//
//  1. The Comparer reads m1, m2 and m3 one after another (comparer.go). Each read is subject to a
//     rate limit and a backoff from slow members (throttle.go), and to the Breaker, which limits
//     the harm from reads that crash etcd (breaker.go, suspects.go).
//  2. Each response is validated (response.go). If the key limit cut a response short, the
//     comparison ends at the last key of that response (range.go).
//  3. [Responses], a pure function, finds the mismatch on "b" (verdict.go).
//  4. A second round reads only "b", and confirms the mismatch (compare.go).
//  5. A third round, at each member's current revision, shows whether m3 really lacks "b" or only
//     stores it under a later revision (skew.go).
//
// [Comparer.CompareBatch] performs the first round for many single keys at once (batch.go).
//
// # Confirmation
//
// If a cluster is restored from a backup between two reads, healthy members can return different
// data for the same revision. Member and cluster IDs can survive a restore, so only a
// [cluster.Conn], which never redials, identifies an etcd process. To confirm a mismatch, each
// member involved must return the same data again, on the same connection, after the first round
// has ended. The processes were then running at the same time, which rules out a restore.
//
// # Verdicts
//
//   - [divergence.Consistent]: all queried members responded, with identical, complete records.
//   - [divergence.Divergent]: members differ in a way that lag, elections, compaction, restarts and
//     restores cannot explain. The verdict does not say who is at fault; see [divergence.Attribute].
//   - [divergence.Inconclusive]: the range could not be compared, for the given [Reason]. This is not
//     evidence against any member, and a later attempt may succeed.
//
// The scenarios in testdata/verdicts.txt illustrate these rules, and "Key comparison" in
// docs/design/detection.md proves them.
package compare
