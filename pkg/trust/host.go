package trust

import (
	"net"
	"net/netip"
	"strings"
)

// IsSafeFromDNSRebinding reports whether a Host header is an IP address,
// "localhost" or empty. DNS rebinding requires a name that the attacker can
// point at this host. An empty header is safe because browsers always send one,
// and is allowed because HTTP/1.0 health checks do not.
func IsSafeFromDNSRebinding(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	host = strings.TrimSuffix(strings.TrimPrefix(host, "["), "]") // an IPv6 address without a port
	_, err := netip.ParseAddr(host)
	return err == nil || host == "" || strings.EqualFold(host, "localhost")
}
