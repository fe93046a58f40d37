package proxy

import (
	"bufio"
	"bytes"
	"errors"
	"net"
	"net/http"
	"net/textproto"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/trust"
	"github.com/etcd-parallax/parallax/proxy/http1"
)

// misdirectedBody is the body of the 421 response to a rejected request.
const misdirectedBody = "Parallax rejected this request because it came from a web page, its Host header is not " +
	"listed in --host-whitelist, or its headers are malformed.\n"

// headerTerminator is the empty line that ends an HTTP/1.1 header.
const headerTerminator = "\r\n\r\n"

// probePattern matches a request line, after its method, that asks for etcd's version or health, or for
// one check such as /readyz/linearizable_read. Gateway clients and load balancers send these GET requests
// under any host name, and a page learns little from them.
var probePattern = regexp.MustCompile(`^/(version|health|(livez|readyz)(/\w+)?)[? ]`)

// A requestFilter checks the HTTP/1.1 requests on one plaintext client connection, to keep web
// pages from using the proxy's access to etcd.
//
// Checking the first request is not enough. A browser can send a GET without an Origin header and
// then reuse the connection for a POST. It does send Origin with every method other than GET and
// HEAD and with every WebSocket upgrade, and it uses one Host per connection. The filter therefore
// checks requests until it has accepted one with another method, a body or an upgrade, and so never
// has to parse a body or another protocol.
type requestFilter struct {
	hosts          []string // accepted host names; if empty, all are accepted
	checkOrigin    bool
	checkRebinding bool // refuse what a page can send after it has pointed its own host name at the proxy

	pending []byte // the start of a request header that is not complete yet
	done    bool   // no further requests are checked
}

// newRequestFilter returns a filter for an HTTP/1.1 connection accepted from l, or nil if there is
// nothing to check.
func (p *Proxy) newRequestFilter(l *Listener) *requestFilter {
	if l.TLSConfig != nil {
		return nil
	}

	// A plaintext member is open to the same browsers without the proxy. A TLS member is not: the
	// proxy would lend them its own client certificate.
	usesTLS := func(ep endpoint.Endpoint) bool { return p.httpListenerOf(ep).UsesTLS() }
	f := &requestFilter{checkOrigin: l.Addr().Network() == "tcp" && slices.ContainsFunc(p.cfg.Endpoints, usesTLS)}
	if !slices.Contains(p.cfg.AllowedHosts, "*") {
		f.hosts = p.cfg.AllowedHosts
	}

	// Other addresses than loopback can be reached under any DNS name that the operator has assigned.
	address, isTCP := l.Addr().(*net.TCPAddr)
	f.checkRebinding = len(f.hosts) == 0 && isTCP && address.IP.IsLoopback()

	if !f.checkOrigin && !f.checkRebinding && len(f.hosts) == 0 {
		return nil
	}
	return f
}

// allow reports whether b, the next bytes from the client, may be forwarded. An incomplete header
// is allowed, because the member does not act on it before the rest arrives. A header that ends its
// lines with a bare LF is never recognized, but browsers cannot send one. A nil filter allows
// everything.
func (f *requestFilter) allow(b []byte) bool {
	for f != nil && !f.done && len(b) > 0 {
		b = append(f.pending, b...)
		f.pending = nil
		end := bytes.Index(b, []byte(headerTerminator))
		if end < 0 {
			if len(b) > http1.MaxHeaderBytes {
				return f.giveUp()
			}
			f.pending = b
			return true
		}
		end += len(headerTerminator)

		// The request line is left for the member to validate.
		requestLine, fields, _ := bytes.Cut(b[:end], []byte("\n"))
		h, err := textproto.NewReader(bufio.NewReader(bytes.NewReader(fields))).ReadMIMEHeader()
		if err != nil {
			return f.giveUp()
		}
		if !f.allowsHost(h.Get("Host")) || (f.checkOrigin && isFromWebPage(h)) {
			return false
		}

		// A web page can't send a GET or HEAD with a body, and its other methods and its upgrades
		// carry Origin. Once such a request has been accepted, the rest of the connection needs no
		// filtering; see requestFilter.
		method, target, _ := strings.Cut(string(requestLine), " ")
		isGetOrHead := method == http.MethodGet || method == http.MethodHead
		hasBody := h.Get("Content-Length") != "" || h.Get("Transfer-Encoding") != ""
		f.done = !isGetOrHead || hasBody || h.Get("Upgrade") != ""

		// A client of the JSON gateway may know the proxy by a name from /etc/hosts, so refuse a name only
		// if a page could have sent the request.
		mayBeFromPage := isFromWebPage(h) || (!f.done && !probePattern.MatchString(target))
		if f.checkRebinding && mayBeFromPage && !trust.IsSafeFromDNSRebinding(h.Get("Host")) {
			return false
		}
		b = b[end:]
	}
	return true
}

// giveUp handles a malformed or oversized header, and reports whether it may be forwarded. It may if the
// members have no TLS and no hosts are listed, because a page could also send it to a member directly.
func (f *requestFilter) giveUp() bool {
	f.done = !f.checkOrigin && len(f.hosts) == 0
	return f.done
}

func (f *requestFilter) allowsHost(hostport string) bool {
	host := (&url.URL{Host: hostport}).Hostname()
	return len(f.hosts) == 0 || slices.ContainsFunc(f.hosts, func(h string) bool { return strings.EqualFold(h, host) })
}

// isFromWebPage reports whether h has the fields that a browser adds to a request made by a page,
// as opposed to a URL that the user typed.
func isFromWebPage(h textproto.MIMEHeader) bool {
	site := h.Get("Sec-Fetch-Site")
	return h.Get("Origin") != "" || site == "cross-site" || site == "same-site"
}

var errRequestFiltered = errors.New("the HTTP request is malformed, comes from a web page, or names a host " +
	"that is not in --host-whitelist")

// rejectRequest responds with 421 Misdirected Request, as etcd does for a host that is not allowed.
// It must be called before c has a member connection.
func (p *Proxy) rejectRequest(c *conn) {
	p.recordRejection(c, reasonRequestFiltered, errRequestFiltered)
	response := lastResponse(http.StatusMisdirectedRequest, "text/plain; charset=utf-8", misdirectedBody)

	// Linger, because closing with an unread request body would reset the connection and could lose
	// the response; see startLingering.
	if _, err := c.client.Write(response); err == nil && c.client.CloseWrite() == nil {
		_ = c.client.SetReadDeadline(time.Now().Add(p.cfg.lingerTimeout))
		c.discardInput()
	}
}
