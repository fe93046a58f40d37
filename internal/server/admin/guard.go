package admin

import (
	"net"
	"net/http"

	"github.com/etcd-parallax/parallax/internal/server/listen"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// A requestGuard is HTTP middleware that sets security headers, and rejects
// possible DNS rebinding attacks, cross-origin requests, and methods other than
// GET and HEAD. It does not wrap the ResponseWriter, so streaming handlers can
// flush and set deadlines.
type requestGuard struct {
	next      http.Handler
	checkHost bool // whether to reject DNS names in the Host header
}

func newRequestGuard(listener *listen.Listener, next http.Handler) *requestGuard {
	// The Host header is checked only on loopback. Other addresses can be
	// reached under any DNS name that the operator has assigned.
	address, isTCP := listener.Addr().(*net.TCPAddr)
	return &requestGuard{next: next, checkHost: isTCP && address.IP.IsLoopback()}
}

func (g *requestGuard) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// Prevent other origins from framing, embedding or reading any response.
	// For the same reason, no handler sets CORS headers.
	header := w.Header()
	header.Set("Cross-Origin-Resource-Policy", "same-origin")
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("X-Frame-Options", "DENY")
	header.Set("Referrer-Policy", "no-referrer")
	header.Set("Cache-Control", "no-store")

	switch {
	case g.checkHost && !trust.IsSafeFromDNSRebinding(r.Host) && !isProbe(r):
		// Probes are exempt, because a load balancer sends them under its own name for the backend.
		writeText(w, http.StatusMisdirectedRequest,
			"To prevent DNS rebinding attacks, this listener rejects requests that use a host name other than "+
				"localhost. Use localhost or an IP address such as 127.0.0.1.\n")
	case isCrossOrigin(r):
		writeText(w, http.StatusForbidden,
			"Cross-origin requests are not allowed. Open this URL directly in your browser, or use a client "+
				"such as curl.\n")
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		header.Set("Allow", "GET, HEAD")
		writeText(w, http.StatusMethodNotAllowed, "This API is read-only. Use GET or HEAD.\n")
	default:
		g.next.ServeHTTP(w, r)
	}
}

// isCrossOrigin reports whether a browser sent r on behalf of a page from another origin, according
// to the Origin and Sec-Fetch headers.
func isCrossOrigin(r *http.Request) bool {
	if origin := r.Header.Get("Origin"); origin != "" && origin != "http://"+r.Host && origin != "https://"+r.Host {
		return true
	}

	// Browsers omit Origin from some requests, such as image loads, so check Sec-Fetch-Site too. It
	// is absent for clients such as curl, and "none" if the user typed the URL.
	switch r.Header.Get("Sec-Fetch-Site") {
	case "", "same-origin", "none":
		return false
	}

	// Allow following a link from another site, but not embedding. Even though the other page could
	// not read the responses, it could use up the slots for readers of the divergence log.
	return r.Header.Get("Sec-Fetch-Dest") != "document"
}
