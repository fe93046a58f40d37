// Package database reads etcd's bbolt databases and compares them.
//
// It parses the bbolt format itself, because the bbolt library can't read from a stream and can
// crash or hang on a damaged page. A backup may also come from an untrusted account, so the readers
// limit how much memory and work any input can cause.
//
// # Terms
//
//   - A snapshot is the output of etcd's Snapshot RPC: a bbolt file followed by its SHA-256
//     checksum. A database file copied from a data directory has no checksum.
//   - A record is an element of the "key" bucket: one version of a key, or the tombstone that marks
//     its deletion. A key's history is all of its records. The elements of the other buckets, such
//     as leases and users, are called entries.
//   - The index is a running member's in-memory map from keys to revisions (etcd's treeIndex).
//   - Damage is a defect that is visible in a single database, such as a malformed page. A finding
//     (divergence.Finding) describes how several databases differ.
//
// # Reading a database
//
// [Download.Read] streams a snapshot from a member (download.go). [ReadFile] opens a file
// (input.go) and unpacks it if necessary (archive.go). Both pass the bytes to [Read], which reads
// them once, front to back.
//
// Pages arrive in file order rather than tree order, so Read can't tell at first whether a page is
// in use or which bucket it belongs to. It therefore works in two phases (pages.go):
//
//  1. Parse everything that looks like a B+ tree node, and keep a summary in which each record's
//     value is replaced with a hash. Malformed pages are not errors yet, because they may be free.
//  2. Walk the summaries from the root. Validate every reachable page, add its records or entries
//     (metadata.go) to the [DB], and discard the remaining pages.
//
// Records are interned in a [Pool] (record.go), so three healthy members take little more memory
// than a single member. The pool also enforces the memory limit.
//
// # Comparing databases
//
// Snapshots are taken at different moments, so even healthy members differ in how far they have
// written and compacted. [Compare] (compare.go) allows for both. Suppose that A is compacted at
// revision 50 and has reached 100, while B is compacted at 70 and has reached 120. Every key must
// then have the same state in A and B at each revision from 70 to 100.
//
// Two more checks look for contradictions within a member, and so work even if all members have the
// same fault. [DB.CheckIndex] (index.go) compares the database with the member's index, and
// [CompareMemberLists] (members.go) compares the member's three copies of the cluster membership.
//
// Separately, [ReadWALSegment] (wal.go) reads the write-ahead log for "parallax repair".
//
// See docs/design/databases.md for the proofs that healthy members pass these checks.
package database
