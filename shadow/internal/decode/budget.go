package decode

import (
	"sync/atomic"

	"github.com/etcd-parallax/parallax/cluster"
)

// A connection may always buffer reservedBytes, so that a client that exhausts the shared limit can't
// disable protection for other clients' small calls. It may grow to maxConnBytes as long as the total
// across all connections stays within maxTotalBytes.
const (
	reservedBytes = 32 << 10
	maxConnBytes  = cluster.MaxResponseBytes
	maxTotalBytes = 32 << 20
)

// A Budget limits the memory that the calls of all connections hold. The zero value is unused. It is safe
// for concurrent use.
type Budget struct{ totalBytes atomic.Int64 }

// A Conn decodes the calls of one client connection. It needs no lock, because the proxy never inspects
// two calls of a connection at once.
type Conn struct {
	budget *Budget
	bytes  int
}

// NewConn returns the Conn for a new client connection.
func (b *Budget) NewConn() *Conn { return &Conn{budget: b} }

// charge adds growth, which may be negative, to the bytes that the connection's calls hold, and reports
// whether the limits allow it. The bytes are charged either way, so the caller must release them after a
// refusal.
func (c *Conn) charge(growth int) bool {
	if growth == 0 {
		return true
	}
	c.bytes += growth
	total := c.budget.totalBytes.Add(int64(growth))
	return growth < 0 || c.bytes <= reservedBytes || (c.bytes <= maxConnBytes && total <= maxTotalBytes)
}
