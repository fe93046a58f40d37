// Package routing decides which etcd endpoints receive client connections, and in what order of
// preference. It does no I/O and does not read the clock: the caller passes the time and the probe
// results to [Router.Update], and applies the resulting [Decision]. The guarantees are "Safe
// routing" and "Live watches" in docs/design/guarantees.md.
//
// # Terms
//
//   - The pinned cluster is the one cluster that clients are routed to. Any other is foreign.
//   - An endpoint is configured if it is in --endpoints, and discovered if it comes from a member
//     list. Candidates are the configured endpoints plus any discovered voters adopted for
//     failover.
//   - A candidate is in rotation if it is a healthy voter of the pinned cluster and is not
//     divergent. Otherwise it has an [Exclusion], and gets new clients as a fallback or not at all.
//   - A member is divergent, or avoided, if the caller found that its data differs from the
//     majority's.
//   - A member is silent if it does not respond at all, stalled if it responds but serves no
//     linearizable reads, and steady if it has passed its last three probes.
//   - To drain a member is to move its existing clients elsewhere; see [endpoint.Action].
//
// # The pinned cluster
//
// Several clusters can respond at the configured endpoints, for example after a member loses its
// data and bootstraps on its own. Writes to the wrong cluster would be lost, so the Router records
// its choice in a [ClusterPin], which the caller can persist. The rules are:
//
//  1. At first, the Router prefers a cluster with a leader, and then the cluster with the most
//     writes. The choice of a single voter is provisional until all configured endpoints are up.
//     Until then, a cluster with a leader and more writes takes over at once, despite rules 3 to 5.
//  2. The pin follows membership changes. An endpoint is foreign, and gets no clients, if it has
//     another cluster ID or its member list lacks a majority of the pinned voters. Members with the
//     pinned IDs are foreign too if a majority of them has started over without a restore.
//  3. The cluster stays pinned while any of its voters may have responded in the last ten seconds,
//     with or without a leader.
//  4. A foreign cluster with a leader then takes over if it was restored from a snapshot, if it has
//     the same ID and at least half of the revision (as after --force-new-cluster), or if the
//     pinned cluster was empty. The Router does not switch back on its own.
//  5. A cluster that may lack the clients' writes, because it started empty or ran alongside the
//     pinned cluster, takes over only if the operator accepts it with --accept-cluster.
//  6. Endpoints that reject the probes cannot be identified. If no better endpoint is available,
//     clients are balanced over them.
//
// # Example
//
// Suppose that m1, the local member, stalls during a defragmentation while m2 and m3 are steady.
// After its second failed probe, Update takes these steps:
//
//  1. choosePin (policy.go) compares the responding clusters (cluster.go) with the pin (pin.go),
//     and keeps the pin.
//  2. selectCandidates (discovered.go) returns m1, m2 and m3.
//  3. assess (assessment.go) finds that m1 is unhealthy, and that m2 and m3 are in rotation.
//  4. place (placement.go) makes one decision for each of them. New requests from m1's clients are
//     redirected. If the stall lasts ten more seconds, their watches move too. (The proxy moves a
//     watch sooner if its client is waiting for it.)
//  5. The ranks (rank.go) follow from those decisions: m2 and m3 come first for new connections,
//     and m1 is a fallback.
//
// Once m1 has passed five consecutive probes, it is back in rotation. A minute later, requests
// return to it, because it is local. The files in testdata walk through many more scenarios.
package routing
