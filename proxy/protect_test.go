package proxy

import (
	"crypto/tls"
	"io"
	"net"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A member greets whoever connects, which proves nothing: a crowd that it has greeted goes for clients, and a client
// whose call was answered stays.
//
// GUARANTEE G7: Memory, connections and files are bounded; when it is full, clients that proved who they are keep their
// places.
func TestG7AGreetingKeepsNoPlace(t *testing.T) {
	const most, newcomers = 10, 5
	pki := newPKI(t)
	says := func(more func(*frames)) []byte {
		f := opening()
		more(f)
		return f.bytes()
	}
	ping := func(f *frames) { must(f.WritePing(false, [8]byte{})) }
	for name, tc := range map[string]struct {
		secure, passthrough bool
		says                []byte
		answer              http2.FrameType // with which all that the member says comes to its end
	}{
		"a preface":           {says: says(func(*frames) {}), answer: http2.FrameSettings},
		"a preface, with TLS": {secure: true, says: says(func(*frames) {}), answer: http2.FrameSettings},
		"a ping":              {says: says(ping), answer: http2.FramePing},
		"a call without its end": {
			says: says(func(f *frames) { f.open(1, unaryMethod); ping(f) }), answer: http2.FramePing,
		},
		"a TLS hello": {passthrough: true, says: pki.hello},
		"a TLS hello, and the beginning of a record": {
			passthrough: true, says: append(slices.Clone(pki.hello), 23, 3, 3, 0, 99, 1),
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := &Proxy{
				MaxConnections: most, Metrics: NewMetrics(nil), MemberTLS: pki.towardsMembers,
				Endpoints: []endpoint.Endpoint{pki.grpcMember(t, &service{})},
			}
			l := &Listener{Passthrough: tc.passthrough}
			client := grpcClient
			if tc.secure {
				l.TLS = func() *tls.Config { return pki.server("h2") }
			}
			if tc.secure || tc.passthrough {
				client = pki.grpcClient
			}
			address := pki.listenWith(t, p, l)
			quiet := client(t, address)
			callFrom(t, quiet, 1, 1)
			for range most - 1 {
				c := net.Conn(dialTCP(t, address))
				if tc.secure {
					c = tls.Client(c, pki.client("h2"))
				}
				if _, err := c.Write(tc.says); err != nil {
					t.Fatal(err)
				}
				greeted(t, c, tc.answer)
			}
			for range newcomers {
				callFrom(t, client(t, address), 1, 1)
			}
			callFrom(t, quiet, 1, 1)
			dials := p.Metrics.dials.WithLabelValues(p.Endpoints[0].String(), dialOK)
			if n := testutil.ToFloat64(dials); n != most+newcomers {
				t.Errorf("%v connections, want %d: a client went for the crowd", n, most+newcomers)
			}
			p.Close()
			nothingLeft(t, p)
		})
	}
}

// greeted reads what the member says as far as a frame of this type, or in ciphertext (0) its first word.
func greeted(t *testing.T, c net.Conn, last http2.FrameType) {
	t.Helper()
	if last == 0 {
		if _, err := io.ReadFull(c, make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
		return
	}
	for f := http2.NewFramer(nil, c); ; {
		frame, err := f.ReadFrame()
		if err != nil {
			t.Fatal(err)
		}
		if frame.Header().Type == last {
			return
		}
	}
}
