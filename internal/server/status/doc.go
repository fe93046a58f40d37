// Package status builds the report in which a running "parallax serve" describes its cluster. GET
// /v1/status serves the report, and "parallax status", the status page and /readyz?verbose display
// it.
//
// The divergence log records only what has been confirmed. A status report also says what has not
// been checked, so that a member that can't be compared is never presented as consistent.
//
// # Terms
//
// Package report defines findings, ties, suspects and notices. In addition:
//
//   - An instance is one "parallax serve" process. It is a proxy if it relays client traffic, and
//     an observer if it only compares the members.
//   - The detector (package shadow) runs the comparisons, including a full scan of all keys.
//   - An incident opens with the first finding, and normally closes once a scan shows that the
//     members agree again. It survives a restart of the instance, but its findings don't.
//   - A divergent member is avoided if its keys or revision differ, so that clients shouldn't use
//     it. It is drained once the proxy has actually moved its clients away.
//   - The cluster has a spare voter if it can lose a voter and keep its quorum. Reading a damaged
//     key can crash etcd, so the scan normally waits for a spare voter.
//   - With --wait-for-majority, a response is protected if a majority confirmed it, unprotected if
//     it was relayed without confirmation, and withheld if it was disputed and not relayed.
//   - A violation is a response that breaks one of etcd's API guarantees, such as a stale read.
//   - The pinned cluster is the cluster that the instance has chosen to use. An endpoint that
//     belongs to any other cluster, for example after a member was wiped, is foreign.
//
// # Building a status
//
// For each request, the server gathers an [InstanceState] with the help of package
// memberstatus and [ReadDetectorState]. [Build] (status.go) is a pure function of that state, apart
// from looking up member names. It starts with a consistent report and then:
//
//  1. Decides the verdict. An open incident makes the report divergent (incident.go). Otherwise, a
//     gap in coverage, such as an unreachable member or an unfinished scan, makes it inconclusive.
//     An unreachable member or endpoint is reported with the cause that its probe found (problems.go).
//  2. Describes what the proxy's clients have experienced (clients.go, majority.go).
//  3. Adds recent violations (violation.go), the history of the open or last incident (history.go),
//     and routing warnings (routing.go).
//  4. Decides the clients' state (safety.go).
//  5. Gets the next steps from package advice.
//
// Only the first step affects the report's status. [WriteText] and [SummaryLines] (text.go) render
// the result. Keys pass through a [Namer] (names.go), which redacts and shortens them. The server's
// logs use the same Namer and the exported Describe functions, so their wording matches the status.
//
// See "Incidents" in docs/design/detection.md and "The status" in docs/design/majority.md for the
// rules behind the report's claims.
package status
