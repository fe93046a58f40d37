package proxy

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"syscall"
	"time"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

const (
	// protocolHTTP1 is the ALPN name of HTTP/1.1.
	protocolHTTP1 = "http/1.1"

	// jsonGatewayProbeInterval is the time between two rounds of gateway checks.
	jsonGatewayProbeInterval = time.Minute

	// jsonGatewayProbeTimeout limits the check of one endpoint.
	jsonGatewayProbeTimeout = 5 * time.Second

	// commonNameRejection starts the body of the 400 response with which etcd
	// rejects a gateway request if authentication is enabled and the client
	// certificate has a common name. See accessController in etcd's package embed.
	commonNameRejection = "CommonName of client sending a request against gateway"
)

// These errors are the reasons why an endpoint that is running cannot serve
// clients of the JSON gateway.
var (
	errCommonNameRejected = errors.New("the gateway rejects a client certificate that has a common name")
	errGRPCOnly           = errors.New("the endpoint does not serve HTTP/1.1")
)

// httpListenerOf returns the address at which the member at ep serves HTTP/1.1.
func (p *Proxy) httpListenerOf(ep endpoint.Endpoint) endpoint.Endpoint {
	if i := slices.Index(p.Endpoints, ep); i >= 0 && i < len(p.MemberHTTPEndpoints) {
		return p.MemberHTTPEndpoints[i]
	}
	return ep
}

// MonitorJSONGatewayUsability logs a warning if the proxy's configuration
// prevents clients from using etcd's JSON gateway. It has no effect on routing,
// and returns after the first warning or when ctx is canceled.
//
// The check runs immediately and then once a minute, because members may start
// after the proxy, and authentication may be enabled at any time.
func (p *Proxy) MonitorJSONGatewayUsability(ctx context.Context) {
	p.init()
	for ctx.Err() == nil {
		for _, ep := range slices.Concat(p.routes.Load().Priority...) {
			if p.warnIfJSONGatewayUnusable(ctx, p.httpListenerOf(ep)) {
				return
			}
		}
		sleep(ctx, jsonGatewayProbeInterval)
	}
}

// warnIfJSONGatewayUnusable checks ep, and reports whether it logged a warning.
func (p *Proxy) warnIfJSONGatewayUnusable(ctx context.Context, ep endpoint.Endpoint) (loggedWarning bool) {
	switch err := p.checkGateway(ctx, ep); {
	case errors.Is(err, errCommonNameRejected):
		p.Logger.Warn("etcd rejects JSON gateway requests because the certificate in --cert has a common name",
			"endpoint", ep,
			"hint", "gRPC clients are not affected; to serve gateway clients such as Patroni, use a certificate "+
				"without a common name in --cert and --key, and give Parallax an etcd user with --user and "+
				"--password-file, or with --shadow-cert and --shadow-key")
		return true
	case errors.Is(err, errGRPCOnly):
		p.Logger.Warn("cannot relay JSON gateway requests because the endpoint does not serve HTTP/1.1",
			"endpoint", ep,
			"hint", "gRPC clients are not affected; if etcd runs with --listen-client-http-urls and you have HTTP "+
				"clients such as Patroni, list those URLs in --http-endpoints, in the same order as --endpoints")
		return true
	case err != nil:
		// Unreachable members and rejected certificates also affect gRPC, and are
		// reported by the probes.
		p.Logger.Debug("failed to check the JSON gateway", "endpoint", ep, "error", err)
	}
	return false
}

// checkGateway connects to ep as it would for an HTTP/1.1 client, and requests
// the root of the JSON gateway. etcd applies its certificate check to that
// path, but calls no API method, so the request needs no credentials.
func (p *Proxy) checkGateway(ctx context.Context, ep endpoint.Endpoint) error {
	ctx, cancel := context.WithTimeout(ctx, jsonGatewayProbeTimeout)
	defer cancel()
	member, err := p.dialAndHandshake(ctx, ep, protocolHTTP1, false)
	if err != nil {
		return err
	}
	// Close the connection when ctx ends, which happens at the timeout or, through
	// the deferred cancel, when this function returns.
	context.AfterFunc(ctx, func() { _ = member.Close() })

	// A failed write is ignored, because the read that follows tells more about
	// why the member closed the connection.
	_, _ = fmt.Fprintf(member, "GET /v3/ HTTP/1.1\r\nHost: %s\r\nUser-Agent: %s\r\nConnection: close\r\n\r\n",
		ep.Authority(), p.jsonGatewayProbeUserAgent)
	response, err := readUntilClosed(member, maxHTTP1HeaderBytes)

	// Without TLS, a gRPC server sends its SETTINGS frame without waiting for the
	// client. With TLS, recent versions instead close a connection that has
	// negotiated no protocol.
	frame, frameErr := http2.ReadFrameHeader(bytes.NewReader(response))
	sentSettings := frameErr == nil && frame.Type == http2.FrameSettings
	isClosed := errors.Is(err, io.EOF) || errors.Is(err, rawconn.ErrNoCloseNotify) || errors.Is(err, syscall.ECONNRESET)
	state := member.TLSState()
	if sentSettings || len(response) == 0 && isClosed && state != nil && state.NegotiatedProtocol == "" {
		return errGRPCOnly
	}

	resp, parseErr := http.ReadResponse(bufio.NewReader(bytes.NewReader(response)), nil)
	if parseErr != nil {
		return errors.Join(err, parseErr)
	}
	_ = resp.Body.Close()
	if resp.StatusCode == http.StatusBadRequest && bytes.Contains(response, []byte(commonNameRejection)) {
		return errCommonNameRejected
	}
	return nil
}

// readUntilClosed reads from c until a read fails or it has at least maxBytes.
// It returns the data, together with the error of the last read.
func readUntilClosed(c *rawconn.Conn, maxBytes int) (data []byte, err error) {
	for err == nil && len(data) < maxBytes {
		var chunk []byte
		chunk, err = c.ReadChunk()
		data = append(data, chunk...)
		c.ReleaseBuffer()
	}
	return data, err
}

// isOwnJSONGatewayProbe reports whether prefix is a request of this proxy's own
// gateway check, which means that an endpoint points back at the proxy.
func (p *Proxy) isOwnJSONGatewayProbe(prefix []byte) bool {
	return bytes.Contains(prefix, []byte(p.jsonGatewayProbeUserAgent))
}
