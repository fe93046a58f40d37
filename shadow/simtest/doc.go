// Package simtest implements an in-process model of an etcd cluster for tests that run in simulated
// time (see [testing/synctest]).
//
// The cluster has a single raft log, which each [Member] applies at its own pace. A member exposes
// keys with their revisions, leases, and the member list. RPCs are plain function calls: a [Conn]
// takes the place of a gRPC connection under etcd's generated client stubs. Only the tests of
// connection handling put real gRPC in between.
//
// # Fidelity
//
// Keys, revisions, leases and transactions behave as in etcd, which
// tests/contract/simulation_test.go verifies by sending the same requests to both. The replication
// behavior is modeled on etcd's source code. Members lag behind and respond late. After a restart,
// they accept connections but serve no requests until they have caught up. After a snapshot, their
// reported applied index does not reflect the snapshot until they apply the next entry.
//
// The model is more benign than etcd in three ways. A snapshot always contains the correct state,
// whereas a real snapshot contains the leader's state. All members run the same version. Keys-only
// reads include the lease, as they do up to etcd 3.6.
//
// # Faults
//
// Members never diverge by themselves. A test makes them diverge by passing a [Fault] to
// [Cluster.InjectFault]. Crashes, partitions, lag and the like are called disruptions. They affect
// availability but leave the data consistent.
//
// # The path of one write
//
// The model has no background goroutines. Elections, lease expiry and replication are computed
// lazily: Member.withCurrentState catches up to the current time whenever a member is used. A
// single mutex, Cluster.mu, guards all state.
//
//  1. [Conn.Invoke] (conn.go) sleeps for the network delay, and waits until the member is serving.
//  2. rpc.serve (server.go) validates the request (validate.go), and rpc.propose waits for a leader
//     with a quorum.
//  3. Cluster.appendEntry (cluster.go) commits the entry and immediately applies it to every store
//     (apply.go). A store (store.go) is a state machine that remembers its state after each recent
//     entry. Healthy members share the correct store. A member with a fault uses a faulty copy
//     (fault.go).
//  4. Member.advanceTo (member.go) decides when each member reaches the entry. A lagging member
//     simply reads its store as of an earlier raft index.
//  5. Once the serving member has reached the entry, rpc.serveWrite returns the result from that
//     member's store.
//
// batch.go serves Parallax's read-only transactions, watch.go serves its watches, and
// reconfigure.go implements membership changes and restores.
//
// The tests in this package run Parallax's detector against the model. See docs/design/detection.md
// for the proofs that they exercise.
package simtest
