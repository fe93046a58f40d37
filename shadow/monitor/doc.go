// Package monitor polls etcd members for divergences that comparing keys cannot reveal: different
// revisions after the same raft log entry, different leases, and different member lists. It also
// counts the keys of a member that may have restarted, and reports etcd's alarms.
//
// The monitor reports only what it can prove, so the absence of findings does not mean that the
// members agree. The proofs are in docs/design/detection.md.
//
// # Telling divergence from lag
//
// Healthy members differ all the time, because they apply the log at different speeds. The monitor
// therefore relates each response to a position in the log. It relies on two facts about etcd:
//
//   - A log entry creates at most one revision, and changes the member's state before the applied
//     index advances.
//   - Status reads the revision, then the commit index, and then the applied index. A response
//     therefore reflects at least the entries up to any earlier applied index, and at most the
//     entries up to any later commit index.
//
// Suppose that m1 reports revision 11 with commit index 21. If m2 reports applied index 21, and its
// next response still has revision 10, then m2 is not lagging. It has applied every entry that m1
// had applied, and has arrived at a lower revision.
//
// # Terms
//
//   - revAt(i) is the revision of a healthy member after log entry i.
//   - A process is one run of a member. Member IDs can survive a restore, so a process is
//     identified by its [cluster.Conn], which never reconnects.
//   - A ledger holds the bounds on revAt that follow from one process's Status responses.
//   - A process is trusted once its commit index is known to cover its state, which is not always
//     true just after a restart (trust.go). Trust says nothing about whether its data is right.
//   - A gap is a difference between two members' revisions after the same entry.
//   - A listing is one member's list of leases or of members. A mismatch is an item on which two
//     listings differ.
//   - A difference is confirmed when both processes respond again afterward. This shows that they
//     ran at the same time, so the cluster was not restored between their responses.
//
// # One poll
//
// [Monitor.Run] polls about once per second by default. Each poll (poll.go) does the following:
//
//  1. It drops the evidence from closed connections, and updates the alarms (alarms.go).
//  2. It sends Status requests to the members (request.go). The responses add bounds to the ledgers
//     (ledger.go), which are compared pairwise (evidence.go). Confirmed gaps are merged into
//     findings (gaps.go) and passed to [Config.OnFinding].
//  3. If a voter has a new connection, it compares the voters' key counts (count.go), subject to a
//     rate limit (countschedule.go).
//  4. If the leases or the member lists are due (listschedule.go), it reads them from one voter
//     after another, and tries to prove any mismatches (lists.go).
//
// Failed Status and list requests are recorded (coverage.go), so that callers can tell a member
// that agrees from a member that could not be read.
package monitor
