// Package endpoint parses the addresses that Parallax connects to or listens
// on. Each address is parsed and validated once, and is then passed around as
// an [Endpoint].
//
// The package also defines [Routes], through which package cluster tells the proxy which endpoints
// to use.
package endpoint

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"unicode"
	"unicode/utf8"
)

// An Endpoint is a network address in canonical form, so that different
// spellings of the same address compare equal with ==.
type Endpoint struct {
	// Scheme is "http", "https" or "unix" (without TLS). It is empty for a bare
	// HOST:PORT until [WithDefaultScheme] fills it in.
	Scheme string
	// Address is host:port, as accepted by net.Listen and net.Dial, or the
	// absolute path of a Unix socket.
	Address string
}

// String returns the endpoint as a URL that etcdctl accepts.
func (e Endpoint) String() string {
	address := e.Address
	if e.Scheme != "unix" {
		address = strings.Replace(address, "%", "%25", 1) // escape the IPv6 zone separator
	}
	if e.Scheme == "" {
		return address
	}
	return e.Scheme + "://" + address
}

// MarshalText encodes the endpoint as its URL.
func (e Endpoint) MarshalText() ([]byte, error) { return []byte(e.String()), nil }

// UnmarshalText parses a URL of kind [Server].
func (e *Endpoint) UnmarshalText(text []byte) (err error) {
	*e, err = Parse(Server, string(text))
	return err
}

// Network returns the network name for net.Listen and net.Dial.
func (e Endpoint) Network() string {
	if e.Scheme == "unix" {
		return "unix"
	}
	return "tcp"
}

// UsesTLS reports whether connections to the endpoint use TLS.
func (e Endpoint) UsesTLS() bool { return e.Scheme == "https" }

// IsLoopback reports whether e is localhost, a loopback IP address or a Unix socket.
func (e Endpoint) IsLoopback() bool {
	ip, _ := netip.ParseAddr(e.Host()) // a host name yields the zero Addr, which is not loopback
	return e.Host() == "localhost" || ip.IsLoopback()
}

// IsWildcard reports whether e's host is 0.0.0.0 or [::]. Dialing such an address reaches this
// host.
func (e Endpoint) IsWildcard() bool {
	ip, _ := netip.ParseAddr(e.Host()) // a host name yields the zero Addr, which is not a wildcard
	return ip.IsUnspecified()
}

// Host returns the host name or IP address that a server certificate must be
// valid for, without a trailing dot or an IPv6 zone. It returns "localhost" for
// a Unix socket.
func (e Endpoint) Host() string {
	if e.Scheme == "unix" {
		return "localhost"
	}
	host, _, err := net.SplitHostPort(e.Address)
	if err != nil {
		return e.Address // e was not created by Parse
	}
	host, _, _ = strings.Cut(host, "%")
	return strings.TrimSuffix(host, ".")
}

// HostName returns the name that has to be resolved to connect to e, exactly as it is written. It
// returns "" for an IP address or a Unix socket.
func (e Endpoint) HostName() string {
	host, _, _ := net.SplitHostPort(e.Address) // host is empty after an error
	if _, err := netip.ParseAddr(host); err == nil || e.Scheme == "unix" {
		return ""
	}
	return host
}

// Authority returns the value for the HTTP Host header and the HTTP/2
// :authority pseudo-header.
func (e Endpoint) Authority() string {
	_, port, err := net.SplitHostPort(e.Address)
	if e.Scheme == "unix" || err != nil {
		return e.Host()
	}
	return net.JoinHostPort(e.Host(), port)
}

// A Kind is the purpose of an address, which determines the URLs that are valid
// for it.
type Kind struct {
	syntax       string // the accepted forms, for error messages
	schemes      []string
	isListener   bool // requires a scheme and an IP address; allows port 0
	loopbackOnly bool // the address must not be reachable from other hosts
}

// String describes the URL forms that k accepts.
func (k Kind) String() string { return k.syntax }

// These are the kinds of addresses that [Parse] accepts.
var (
	// Server is an address that Parallax connects to: an etcd member, or the
	// admin API of a running instance.
	Server = Kind{syntax: "http://HOST:PORT, https://HOST:PORT or unix:///PATH",
		schemes: []string{"http", "https", "unix"}}
	// ClientListener accepts connections from etcd clients.
	ClientListener = Kind{syntax: "http://IP:PORT, https://IP:PORT or unix:///PATH",
		schemes: []string{"http", "https", "unix"}, isListener: true}
	// AdminListener serves the admin API. It must be local, because the API shows
	// key names and has no authentication.
	AdminListener = Kind{syntax: "http://127.0.0.1:PORT or unix:///PATH",
		schemes: []string{"http", "unix"}, isListener: true, loopbackOnly: true}
	// MetricsListener serves metrics and health probes.
	MetricsListener = Kind{syntax: "http://IP:PORT", schemes: []string{"http"}, isListener: true}
)

// ParseList parses each element of texts and removes duplicates. It is an error
// to list the same address with two different schemes. The returned error joins
// the errors of all invalid elements.
func ParseList(kind Kind, texts []string) (list []Endpoint, errs error) {
	// A password can contain a comma, so splitting http://user:pass,word@host can
	// leave part of it in an element without an "@". If any element has an "@",
	// all elements are redacted.
	quote := QuoteRedacted
	if slices.ContainsFunc(texts, func(s string) bool { return strings.Contains(s, "@") }) {
		quote = func(string) string { return QuoteRedacted("@") }
	}

	for _, s := range texts {
		e, err := parse(kind, s, quote)
		i := slices.IndexFunc(list, func(other Endpoint) bool {
			// Each listener on port 0 gets its own port, so those are not duplicates.
			return other.Address == e.Address && !strings.HasSuffix(other.Address, ":0")
		})
		switch {
		case err != nil:
			errs = errors.Join(errs, err)
		case i < 0:
			list = append(list, e)
		case list[i].Scheme == "":
			// The address was first listed as a bare HOST:PORT. Prefer an explicit scheme.
			list[i] = e
		case e.Scheme != "" && e != list[i]:
			errs = errors.Join(errs, fmt.Errorf("%s and %s are the same address with different schemes; remove "+
				"one of them", quote(s),
				quote(list[i].String())))
		}
	}
	return list, errs
}

// WithDefaultScheme returns a copy of list in which each bare HOST:PORT has a
// scheme. As in etcdctl, that is https if TLS is configured and http otherwise.
func WithDefaultScheme(list []Endpoint, useTLS bool) []Endpoint {
	scheme := "http"
	if useTLS {
		scheme = "https"
	}
	list = slices.Clone(list)
	for i := range list {
		list[i].Scheme = cmp.Or(list[i].Scheme, scheme)
	}
	return list
}

// hostNamePattern matches a host name or the name of a network interface.
var hostNamePattern = regexp.MustCompile(`^[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?$`)

// Parse parses a single address of the given kind, such as "https://10.0.0.1:2379" or
// "unix:///run/etcd.sock". A [Server] may also be a bare HOST:PORT. Host names are not resolved.
//
// Errors never include a password (the confidentiality guarantee in docs/design/guarantees.md). For
// that reason Parse does not use net/url, whose errors repeat the entire URL.
func Parse(kind Kind, text string) (Endpoint, error) { return parse(kind, text, QuoteRedacted) }

// parse implements Parse. It uses quote to format the input in error messages.
func parse(kind Kind, s string, quote func(string) string) (Endpoint, error) {
	s = strings.TrimSpace(s) // allow spaces after the commas in a list
	scheme, rest, hasScheme := strings.Cut(s, "://")
	scheme = strings.ToLower(scheme)
	isSocket := hasScheme && scheme == "unix" && slices.Contains(kind.schemes, scheme)

	switch {
	case isSocket && strings.HasPrefix(rest, "/"):
		// An "@" in an absolute path does not indicate a password.
		return parseSocketPath(rest, quote(s))
	case isSocket:
		return Endpoint{}, fmt.Errorf(
			"%s has a relative socket path; use an absolute path, as in unix:///PATH (three slashes)", quote(s))
	case strings.Contains(s, "@"):
		return Endpoint{}, fmt.Errorf("a URL must not contain a user name or password (the value is not shown); "+
			"use %s", kind)
	case strings.Contains(s, ";") || strings.ContainsFunc(s, unicode.IsSpace):
		return Endpoint{}, errors.New("a URL must not contain white space or a semicolon; separate several URLs " +
			"with commas")
	case !hasScheme && !kind.isListener && s != "":
		scheme, rest = "", s // a bare HOST:PORT, as etcdctl accepts
	case !hasScheme:
		return Endpoint{}, fmt.Errorf("%s is not a valid URL; use %s", quote(s), kind)
	case !slices.Contains(kind.schemes, scheme):
		return Endpoint{}, fmt.Errorf("%s has an unsupported scheme; use %s", quote(s), kind)
	}

	address, err := parseHostPort(kind, scheme, strings.TrimSuffix(rest, "/"), quote(s))
	if err != nil {
		return Endpoint{}, err
	}
	return Endpoint{scheme, address}, nil
}

// parseSocketPath parses the path of a unix:// URL without unescaping it. It
// rejects characters that a URL library would interpret, so that clients
// resolve the URL to the same file. quoted is the URL for use in error
// messages.
func parseSocketPath(path, quoted string) (Endpoint, error) {
	// sockaddr_un holds 108 bytes on Linux and 104 on macOS, including the
	// terminating NUL.
	const maxPathLen = len(syscall.RawSockaddrUnix{}.Path) - 1

	clean := filepath.Clean(path)
	switch {
	case strings.ContainsAny(path, "?#%"):
		return Endpoint{}, errors.New("a socket path must not contain ?, # or %; choose a path without these " +
			"characters")
	case !utf8.ValidString(path) || strings.ContainsFunc(path, unicode.IsControl):
		return Endpoint{}, fmt.Errorf("%s contains control characters or invalid UTF-8; choose a path without "+
			"them", quoted)
	case strings.Contains(path, "://"):
		return Endpoint{}, errors.New(
			"a socket path must not contain \"://\"; separate several URLs with commas")
	case strings.HasSuffix(path, "/"), clean == "/":
		return Endpoint{}, fmt.Errorf("%s is a directory; include the name of the socket, as in "+
			"unix:///run/parallax/client.sock",
			quoted)
	case len(clean) > maxPathLen:
		return Endpoint{}, fmt.Errorf("%s has a socket path of %d bytes, but the limit is %d; choose a shorter "+
			"path",
			quoted, len(clean), maxPathLen)
	}
	return Endpoint{"unix", clean}, nil
}

// parseHostPort validates the HOST:PORT part of a URL and returns it in
// canonical form. quoted is the URL for use in error messages.
func parseHostPort(kind Kind, scheme, rest, quoted string) (string, error) {
	// Build the form that the errors below recommend.
	syntax := "HOST:PORT"
	if kind.isListener {
		syntax = "IP:PORT"
	}
	if scheme == "" {
		scheme = "http"
	}
	syntax = scheme + "://" + syntax

	if strings.ContainsAny(rest, "/?#") {
		return "", fmt.Errorf("the URL must not have a path, query or fragment; use %s", syntax)
	}
	host, port, err := net.SplitHostPort(rest)
	if err != nil || port == "" {
		return "", fmt.Errorf("%s has no port, or has an IPv6 address without brackets; use %s", quoted, syntax)
	}
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil || (n == 0 && !kind.isListener) {
		return "", fmt.Errorf("%s has an invalid port; use %s with a port from 1 to 65535", quoted, syntax)
	}

	host, ip := normalizeHost(host)
	switch {
	case ip.Is6() && ip.IsLinkLocalUnicast() && ip.Zone() == "":
		// Without this check, the kernel would report only "invalid argument".
		return "", fmt.Errorf("%s is a link-local address without a network interface; add the interface, as in "+
			"[fe80::1%%25eth0]",
			quoted)
	case kind.loopbackOnly && !ip.IsLoopback() && host != "localhost":
		return "", fmt.Errorf("%s is not a loopback address. The admin API has no authentication, so it must "+
			"listen on %s; to serve metrics and health probes to other hosts, use --listen-metrics-urls", quoted, kind)
	case ip.IsValid():
		// Any other IP address is fine. The remaining cases are about host names.
	case kind.isListener && host != "localhost":
		// Like etcd, reject host names for listeners, because a name can resolve to
		// a different address later.
		return "", fmt.Errorf("%s does not have an IP address to listen on; use %s or localhost (0.0.0.0 listens "+
			"on all interfaces)",
			quoted, syntax)
	case !hostNamePattern.MatchString(strings.TrimSuffix(host, ".")): // a final dot disables DNS search domains
		return "", fmt.Errorf("%s has an invalid host name; use %s", quoted, syntax)
	}
	return net.JoinHostPort(host, strconv.FormatUint(n, 10)), nil
}

// normalizeHost returns the canonical form of a host name or IP address. The
// second result is valid only if host is an IP address.
func normalizeHost(host string) (string, netip.Addr) {
	// In a URL, the "%" before an IPv6 zone is escaped as "%25" (RFC 6874). The
	// unescaped form is common, so it is accepted too.
	if ip, zone, ok := strings.Cut(host, "%25"); ok && zone != "" {
		host = ip + "%" + zone
	}

	if ip, err := netip.ParseAddr(host); err == nil && (ip.Zone() == "" || hostNamePattern.MatchString(ip.Zone())) {
		// Unmap makes ::ffff:10.0.0.1 and 10.0.0.1 compare equal.
		return ip.Unmap().String(), ip.Unmap()
	}
	return strings.ToLower(host), netip.Addr{}
}

// QuoteRedacted quotes user input for an error message, and truncates it if it
// is long.
//
// Input that contains an "@" is replaced with a placeholder, because a password
// typically gets into a configuration as http://user:password@host (the
// confidentiality guarantee in docs/design/guarantees.md).
func QuoteRedacted(s string) string {
	const maxLen = 300 // long enough to include the file name at the end of a path
	switch {
	case strings.Contains(s, "@"):
		return "(value hidden because it may contain a password)"
	case len(s) > maxLen:
		return fmt.Sprintf("%q…", strings.ToValidUTF8(s[:maxLen], ""))
	}
	return fmt.Sprintf("%q", s)
}
