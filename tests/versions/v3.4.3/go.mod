module github.com/etcd-parallax/parallax/tests/versions/v3.4.3

// With a go version below 1.17, the module graph is not pruned, so etcd 3.4.3
// is built with the dependencies that its own go.mod requires.
go 1.15

require go.etcd.io/etcd v0.0.0-20191023171146-3cf2f69b5738
