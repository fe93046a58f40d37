// Package lostwrites implements "parallax repair lost-writes", which lists the writes that are
// discarded when a divergent member is replaced. It never writes to etcd. It reads keys from
// snapshots rather than with range requests, which could crash a damaged member.
//
// # Terms
//
// The replaced member is the member whose data the repair discards, whether or not that has
// happened yet. The others are the kept members, and the reference is the kept member that we
// compare with. The earlier snapshot is an optional, older snapshot of a kept member.
//
// A write is one record in a member's database: a value or a deletion. Its content is its value and
// lease. A write is lost if the replaced member applied it and the reference did not. A loss is
// unconfirmed if a compaction has removed the history that would prove it, or if the write may be
// the expiry of a lease. An unconfirmed write is superseded if both sides have overwritten it, and
// the remaining records show that the kept members have applied it too. It is saved, but not listed.
//
// # Method
//
// Revisions cannot identify a write, because members that have diverged number their writes
// differently. The writes to each key are therefore aligned by content, like the lines in a diff.
// Here is the history of one key, written as value@revision:
//
//	replaced:   a@5  b@8  c@9
//	reference:  a@5       c@8  d@12
//
// The value b is lost. It is listed even though c overwrote it, because a client may have been told
// that its write succeeded, and a database does not record which member acknowledged a write.
// Writes that only the reference has, such as d, are ignored. They include everything that was
// written after the replaced member stopped.
//
// Had the reference compacted at revision 12, it would have only d left, and a, b and c would all
// be listed as unconfirmed. The earlier snapshot can fill such a gap. Nothing brings back what the
// replaced member has compacted: an overwritten value cannot be listed, and a deletion shows only
// as a missing key.
//
// # A run
//
// [Run] and [List] go through these steps (lostwrites.go):
//
//  1. Read the replaced member's database, keeping only hashes of the values (database.go).
//  2. Check its write-ahead log (WAL) for writes that never reached the database (wal.go).
//  3. Download a snapshot of the reference, and check that the earlier snapshot belongs to the same
//     history (history.go).
//  4. Align the writes to each key (align.go), and decide which losses are confirmed (compare.go)
//     or superseded (superseded.go).
//     If the cluster was restored from the earlier snapshot, compare with that file (restore.go).
//  5. If the values are to be saved, read both databases again to get them (values.go).
//  6. Print the report (output.go).
//
// See docs/design/databases.md for what a compaction keeps, and docs/design/repair.md for how a
// repair budgets memory and disk space for the list.
package lostwrites
