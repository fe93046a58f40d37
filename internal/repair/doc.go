// Package repair replaces one member of an etcd cluster. It handles a single situation: the members
// to keep are a majority, and they agree. In any other situation, it refuses and points the
// operator to the runbook. The safety argument is in docs/design/repair.md.
//
// [Remove] takes the member out of the cluster, [Rejoin] adds it again with the other members'
// data, and [Undo] abandons a repair before the removal.
//
// # Terms
//
//   - The target is the member to replace. The kept members are the voters whose data survives.
//   - The occupant is whichever member is listed at the target's peer URLs: first the target, then
//     nobody, and finally the new member, which has a new ID.
//   - The lost writes are the writes that the target has and the kept members lack.
//   - In a comparison, a member is divergent if it is damaged or differs from a majority. A tie is
//     a difference in which no side has a majority. A suspect is divergent or part of a tie.
//   - A machine stops and starts etcd. It is normally the local host (see package host). With
//     --manual, it is the operator, who follows printed instructions.
//   - The decision is a file that records the target and the kept members until the repair ends.
//   - An installer is a Kubernetes distribution, such as k3s, that adds and promotes etcd members
//     itself.
//
// Members are normally compared by downloading snapshots of their databases. With --read-keys, they
// are compared with range requests instead, which can crash a member that has a damaged key.
//
// # A repair from start to finish
//
// Suppose that m3 differs from m1 and m2, and the operator runs Remove on m3's host.
//
//  1. Remove reads the member list and finds out which members are in sync (observe.go).
//  2. It identifies m3 as the target, and proves that m3 differs (decide.go, compare.go). It also
//     checks that m1 and m2 really have votes (votes.go), and that there is enough memory
//     (compare.go) and disk space (space.go) to finish. It tests both again in step 4, using the
//     saved snapshot, before it stops m3.
//  3. It plans the phases (remove.go, plan.go), prints them, and asks for consent.
//  4. It saves its decision (decision.go) and a snapshot of m1, and stops m3. On a kubeadm node, it
//     may have to stop kube-apiserver first (apiserver.go). With --keep, which is needed if m1
//     and m2 may have copied each other's data, it also saves a snapshot of m3, just before the stop.
//  5. It verifies that m1 and m2 agree, lists the lost writes, asks for consent again, and removes
//     m3 from the member list (remove.go).
//  6. The operator runs Rejoin, which compares the voters, adds m3 as a learner, and starts it
//     without data. After one more comparison, Rejoin promotes m3 and archives the decision
//     (rejoin.go).
//
// A prompt or a comparison can take minutes, so the commands observe the cluster again before they
// change it. The conditions on comparisons, on the kept members' quorum and on the proxy are pure
// functions in safety.go.
//
// # Resuming
//
// The decision records what to repair, but not how far the repair has come. Each command derives
// its remaining phases from the member list and the files on the host, and every phase is safe to
// repeat. A command can therefore be killed at any point and run again. A resumed removal takes the
// same path as a new one and runs the checks that its remaining phases need. The decision only limits
// which members it may choose.
package repair
