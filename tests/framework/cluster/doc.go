// Package cluster runs clusters of real etcd processes for tests.
//
// Each cluster listens on its own random loopback address, so several test processes can run
// clusters at the same time.
//
//	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd37})
//	c.Client().Put(ctx, "k", "v")
//	c.Members[1].Kill()
//
// A member is running if its process exists. It is active if it is running and has not been paused
// with SIGSTOP. Methods that wait for the cluster consider only active members.
//
// # The life of a cluster
//
//  1. [Start] (cluster.go) builds the etcd versions that [Options] asks for, picks an address, and
//     issues certificates if needed (tls.go). Members are named m1, m2 and so on, and serve clients
//     on ports 2379, 2479 and so on, unless the host uses these ports.
//  2. [Member.Launch] (member.go) starts each process. Methods named Launch don't wait for etcd to
//     serve, whereas methods named Start also call WaitReady.
//  3. [Cluster.WaitReady] polls until the members agree on a leader, and learns their IDs. A ready
//     member may still lag, so call [Cluster.WaitApplied] before inspecting its data.
//  4. The test stops or pauses members (member.go), changes the membership (reconfigure.go),
//     restores backups (backup.go), or wipes and moves members (disrupt.go). To corrupt a member's
//     data, see package fault.
//  5. [Cluster.Close] kills the members. With [StartT], this happens when the test ends.
//
// Waiting and retrying go through Cluster.poll (client.go), which gives up after
// Options.WaitTimeout. After [Cluster.EnableAuth], the cluster's own clients log in as root on
// demand (auth.go).
package cluster
