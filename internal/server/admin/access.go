package admin

import (
	"context"
	"net"
	"net/http"
	"sync"
)

// showsKeysKey is the context key for a func() bool that implements [ShowsKeys] for one connection.
type showsKeysKey struct{}

// ShowsKeys reports whether the response to r, a request to an admin listener, may contain key names.
// See [Server.RestrictsKeys].
func ShowsKeys(r *http.Request) bool {
	showsKeys, ok := r.Context().Value(showsKeysKey{}).(func() bool)
	return ok && showsKeys()
}

// withKeyAccess prepares the context of conn for [ShowsKeys]. It looks up the peer only on demand, so
// that probes and scrapes never wait for the lookup.
func (s *Server) withKeyAccess(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, showsKeysKey{}, sync.OnceValue(func() bool {
		return !s.RestrictsKeys || conn.LocalAddr().Network() == "unix" || s.peers.IsRootOrSelf(conn)
	}))
}
