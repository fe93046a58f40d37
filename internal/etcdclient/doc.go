// Package etcdclient connects the one-shot commands, such as check and repair, directly to the
// members of an etcd cluster.
//
// A [Target] describes how to reach the cluster, and a [Cluster] holds a connection to each member.
// A command uses them as follows:
//
//  1. [Target.AddFlags] registers the connection flags. After they are parsed,
//     [Target.LoadConnectionSettings] (target.go) merges them with the environment and the
//     configuration file. If none of these selects a cluster, it tries detection: it takes the
//     endpoints and certificates from an etcd installation on this host, such as kubeadm's.
//  2. [Target.Connect] (connect.go) starts a [cluster.Tracker] on the resulting endpoints, the
//     seeds. The tracker discovers the other members, probes them in the background, and publishes
//     what it knows as an immutable view. Connect polls the view until the members are reachable
//     and caught up, or --wait expires. If the only seed is silent, Connect adds the voters that this
//     host's proxy has saved (savedvoters.go).
//  3. If an endpoint cannot be used, the tracker reports a [cluster.Problem]. Connect waits out a
//     temporary problem, such as a refused connection, but not a permanent one. The problem's
//     message names the flag or file that is likely at fault.
//  4. To suggest a next step, the command calls [Target.CommandLine] or one of its variants
//     (commandline.go), which render the same settings as a command that the operator can paste.
//
// See docs/design/security.md for the rules on passwords and on the files that detection trusts.
package etcdclient
