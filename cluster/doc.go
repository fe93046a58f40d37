// Package cluster tracks the members of an etcd cluster and sends read-only
// requests to them.
//
// A [Tracker] probes every known endpoint with a gRPC health check and a Status
// request, by default once a second, and regularly reads the member list. If there are
// clients to route, the probe of a voter includes a linearizable read. The Tracker
// publishes the result as an immutable [View], whose [Member] values are used
// to send requests. After each probe it also decides, with package routing,
// which endpoints receive client connections.
//
// The shadow is the part of Parallax that compares the members' data. A shadow
// read is a request that it sends through a Member.
//
// # Connections
//
// The Tracker has one [Conn] to each endpoint, separate from the connections that
// the proxy relays. Only a probe opens one. Two responses come from the same etcd
// process only if they have the same Conn. See docs/design/detection.md.
//
// # Foreign clusters and clones
//
// An endpoint is foreign if it belongs to a cluster other than the pinned
// cluster, which is the cluster that Parallax serves to its clients. A clone is
// a foreign cluster that has the same cluster ID and member IDs, such as a
// backup that was restored while the original is still running. Neither is
// compared with the members.
//
// # Read-only access
//
// Apart from HTTP requests for /metrics, this package sends only the following
// requests (the read-only access guarantee in docs/design/guarantees.md):
//
//   - Range, Status, MemberList, LeaseLeases and grpc.health.v1.Health/Check;
//   - Txn, only with serializable reads of single keys;
//   - Watch, only with --check-watch-completeness or --wait-for-majority;
//   - Snapshot, only for the commands check, check-snapshot and repair;
//   - Authenticate, only with [Credentials]: for [Tracker.LogIn], when a member rejects
//     a request as unauthenticated, and before a stream is opened.
//
// A successful Authenticate appends an entry to the raft log, but changes no
// key, lease, member, user or setting.
package cluster
