// Package guarantee checks that the responses of an etcd cluster satisfy etcd's API guarantees.
// It finds faults that comparing members cannot reveal, such as a stale read of intact data or a
// rollback of all members. See docs/design/api-guarantees.md for the rules and their proofs.
//
// A response that contradicts a guarantee is a violation. Violations are only reported (event.go).
// They never affect routing or repairs, because clients can provoke real violations, and because
// replacing a member would not fix them. When in doubt or overloaded, the package skips a guarantee
// check. Skipping may hide a violation, but never causes a false report.
//
// # Vocabulary
//
//   - A rule is the logic that checks one guarantee. It passes its results to the shared [recorder].
//   - Package decode passes the messages of each client call to a [decode.Consumer]. Consumers run on
//     the proxy's relay goroutines, so they must not block.
//     All I/O is left to the goroutines of [Checker.Run].
//   - A probe is a Status request that [cluster.Tracker] periodically sends to a member.
//   - A history is the sequence of writes that revisions refer to. Restoring a backup starts a new
//     history, which can reuse revisions and member IDs. The rules therefore identify an etcd
//     process by Parallax's connection to it, a [cluster.Conn], which never redials.
//   - Revision skew means that members are at different revisions after the same raft log entry.
//   - A watermark is the highest revision that one etcd process has been seen to return.
//   - A span lists the events that a client's watch received for a range of revisions.
//   - The reference watch is the watch of package feed on one member.
//
// # Reads
//
// Suppose that member m1 acknowledges a put at revision 11, and m2 then serves a linearizable read
// at revision 10:
//
//  1. The put's consumer (read_call.go) takes the response header, and raises
//     m1's watermark to 11.
//  2. The read's consumer takes a snapshot of the watermarks before m2 receives the request.
//     The response is below 11, so the read is queued as a suspect (read_rule.go).
//  3. A background goroutine queries both members (read.go). Once it has ruled out a restore and
//     revision skew, it reports a violation of [LinearizableRead].
//
// # Watches
//
// The consumer of a Watch call (watch_stream.go) follows its requests (watch_request.go) and
// responses (watch_response.go) within a memory budget (watch_memory.go). Suppose that a watch has
// reached revision 10. Another event at revision 9 violates [WatchOrder], and is reported at once
// (watch_order.go).
//
// If [WatchCompleteness] is checked, an event at revision 14 yields a span for (10, 14]
// (watch_span.go). A background goroutine compares the span (completeness.go) with the recent
// events of the reference watch (reference.go, reference_ring.go). If a watched key also changed
// at revision 12, the client has missed an event. The violation is reported once later probes show
// that both watches saw the same history (reference_history.go).
//
// # Durability
//
// A [DurabilityCheckpoint] holds the highest revision and raft index that a quorum has reached,
// and the state of one recently written key, called the record (durability.go). A background
// goroutine (durability_checker.go) passes the latest probes to [judgeProgress], which advances the
// checkpoint or finds the quorum behind it. The goroutine reports a violation of [Durability] if a
// quorum contradicts the checkpoint twice in a row.
package guarantee
