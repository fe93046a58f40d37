// Package tlsreload loads TLS certificates, keys, CAs and certificate
// revocation lists (CRLs) from files, and reloads them while Parallax is
// running. Tools such as kubelet, cert-manager and certbot replace these files
// without notice.
//
// A [Server] or a [Client] returns the current *tls.Config. A [Watcher] reloads
// the files in the background, so that a hung file system cannot stall a
// handshake. Established connections are not affected by a reload.
//
// The certificate, key and CA are replaced together. If any of them is invalid,
// all three old ones stay in use. A CRL usually comes from a different source,
// so an invalid CRL does not prevent the other files from being replaced.
//
// Each set of files has a role, such as "listener", that names it in logs and
// metrics. A renewed certificate takes effect in three steps:
//
//  1. The role's poller calls Reload, by default every five seconds (watcher.go).
//  2. Reload sees that a file's hash has changed, and parses all files again
//     (tlsreload.go, revocation.go).
//  3. If the files are valid, Reload builds a new tls.Config (server.go,
//     client.go) and publishes it atomically for the next handshake.
//
// Most options correspond to fields of TLSInfo in etcd's package client/pkg/v3/transport.
package tlsreload
