// Package etcdtest provides fake etcd members and snapshot files for tests. The members are real
// gRPC servers on loopback addresses whose responses the test controls.
//
// The fakes produce behavior that is hard to trigger in a real etcd, such as responding with
// another member's ID, crashing during a read, or compacting between two reads.
//
// The fakes are also more forgiving than etcd, so test the following with real members:
//
//   - Sizes. Status reports an empty database and no quota unless the test sets them, so checks for
//     disk space pass. Database files are not preallocated.
//   - Raft. A member lags or loses its leader only if the test says so.
//   - Permissions. There is one user, who may do everything.
//
// In a synctest bubble, the members listen in memory, and must be reached with [Dial]. Use a bubble
// wherever a timeout in Parallax could change the result, because in simulated time no timeout
// expires merely because the machine is slow.
//
// # Setting up members
//
// Nothing is replicated: each [Member] answers from its own fields. To make members diverge, give
// them different data:
//
//	c := etcdtest.Start(t, 3, 10) // three members at revision 10
//	c.Members[0].SetKeys("v", "/a", "/b")
//	c.Members[1].SetKeys("v", "/a", "/b")
//	c.Members[2].SetKeys("v", "/a")
//
// fixtures.go has ready-made clusters. For members that accept and replicate writes, see package
// simtest.
//
// # The path of one read
//
//  1. The connection arrives through a socket or in memory (network.go). On a plaintext port, HTTP
//     requests for /metrics are split off before gRPC sees them (metrics.go).
//  2. Member.intercept (etcdtest.go) counts the call, checks its auth token (auth.go), and returns
//     any error that the test has injected.
//  3. kvServer.Range requires a read of keys to be pinned, meaning serializable and at an explicit
//     revision, because that is how Parallax compares members.
//  4. [Member.RangeFunc] supplies the keys. It usually comes from [ServeKVs] or [ServeRecords]
//     (range.go).
//  5. [Member.MutateResponse] gets a last chance to corrupt the response.
//
// By default, the Snapshot RPC streams the same keys as a real bbolt file (snapshot.go). A record
// is one revision of one key in such a file. [WriteSnapshot] writes a file without starting a
// member.
package etcdtest
