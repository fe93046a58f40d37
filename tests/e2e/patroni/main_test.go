// Package patroni follows docs/patroni.md with Debian's Patroni and PostgreSQL, and then makes the proxies and an etcd
// member fail. Each of the guide's database hosts is a loopback address and a directory.
package patroni

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
