// Package check implements "parallax check", which compares the members of an etcd cluster, and
// "parallax check-snapshot", which verifies backups. Each produces one [report.Report], whose
// status determines the exit code. "parallax repair" runs the same comparison through [Compare].
//
// A check must never blame a healthy member. Anything that lag, a restart or a concurrent change
// could explain is retried, or reported as inconclusive. The proofs are in docs/design/databases.md
// and docs/design/detection.md.
//
// # Terms
//
//   - A pass compares all members once. A check runs up to three passes, and reports one of them.
//   - A record is one stored version of a key. A member's index is etcd's in-memory map from keys
//     to records. etcd exits if it reads an indexed key whose record is missing.
//   - A finding is a proven difference between members, or damage within one member. A member is
//     divergent if it is damaged or differs from a majority of the voters. A difference without a
//     majority is a tie. A minor finding does not call for replacing a member. The same type also
//     holds unproven differences between files, which only make a report inconclusive.
//   - A skip is the reason why a member was not fully compared.
//   - Revisions are skewed if members have different revisions after the same raft log entry, for
//     example because one member failed to apply a write. A lagging member is not skewed.
//   - A list fault is a conflict between the member list that a member serves, the list in its
//     database, and raft's configuration. All members can have the same fault. An example is a
//     stale entry, which lists a member that has been removed. severityOf (lists.go) ranks faults.
//   - A notice is a message in the report. It is damage, an inconclusive reason, or a warning.
//
// # Checking a cluster
//
// [RunCluster] (check.go) connects and runs a clusterCheck (cluster.go). Each pass (pass.go) has
// two stages:
//
//  1. Compare revisions, leases and served member lists through etcd's API (metadata.go).
//  2. Download a snapshot from each member, and check it against that member's index. Then compare
//     the keys, the auth data (databases.go) and the stored member lists (lists.go). With --save,
//     the snapshots are also written to disk (save.go).
//
// With --read-keys, the second stage uses range requests instead (keys.go). They need little memory
// and no root role, but cover only the current keys and can crash a damaged member.
//
// The pass is repeated if a member was skipped for a transient reason (skip.go). Damaged snapshots,
// auth differences and list faults also take a second pass, because one snapshot cannot prove them.
//
// A builder (report.go) turns the result into notices and statuses (report_cluster.go), and adds a
// summary and a likely cause (report_summary.go). It warns if the members of the majority may have
// copied their data from each other (transfers.go). Finally, package advice derives the next steps
// from the report and from what is known about this host (local.go).
//
// # Checking files
//
// [RunSnapshots] uses a fileCheck (files.go) to read the files and compare them with each other.
// With --cluster, it checks the cluster as above, and compares a single file with the members'
// databases. It can also plan a restore from that file (restore.go). The wording is in
// report_files.go.
//
// # Concurrency
//
// The state of a check belongs to the calling goroutine. The cluster's tracker keeps probing in the
// background, so two calls to its View method can return different members. A check changes the
// process-wide garbage collector settings until it returns, so run one check at a time.
package check
