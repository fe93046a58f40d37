package proxy

import (
	"bytes"
	"crypto/tls"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A member sends SETTINGS and PING acknowledgments on any connection, so those
// frames must not exempt a connection from eviction. Such connections are
// evicted for new clients, while a client that has received a response stays
// connected.
func TestEviction_ControlFramesDoNotExemptConn(t *testing.T) {
	const maxConns, newClients = 10, 5
	pki := newPKI(t)
	clientFrames := func(write func(*frameBuilder)) []byte {
		f := newClientFrames()
		write(f)
		return f.bytes()
	}
	ping := func(f *frameBuilder) { must(f.WritePing(false, [8]byte{})) }
	for name, tc := range map[string]struct {
		useTLS    bool
		input     []byte
		lastReply http2.FrameType // the last frame that the member sends in reply to input
	}{
		"preface":          {input: clientFrames(func(*frameBuilder) {}), lastReply: http2.FrameSettings},
		"preface over TLS": {useTLS: true, input: clientFrames(func(*frameBuilder) {}), lastReply: http2.FrameSettings},
		"ping":             {input: clientFrames(ping), lastReply: http2.FramePing},
		"incomplete request": {
			input: clientFrames(func(f *frameBuilder) {
				f.openStream(1, unaryMethod)
				ping(f)
			}),
			lastReply: http2.FramePing,
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := New(Config{
				MaxConnections: maxConns, Metrics: NewMetrics(nil), MemberTLSConfig: pki.memberTLSConfig,
				Endpoints: []endpoint.Endpoint{pki.startGRPCMember(t, &testService{})},
			})
			l := &Listener{}
			newClient := newGRPCClient
			if tc.useTLS {
				l.TLSConfig = func() *tls.Config { return pki.serverConfig("h2") }
				newClient = pki.newGRPCClient
			}
			dials := countDials(p, p.cfg.Endpoints[0])
			address := pki.startProxyWith(t, p, l)

			established := newClient(t, address)
			runCalls(t, established, 1, 1)
			for range maxConns - 1 {
				c := net.Conn(dialTCP(t, address))
				if tc.useTLS {
					c = tls.Client(c, pki.clientConfig("h2"))
				}
				_, err := c.Write(tc.input)
				require.NoError(t, err)
				readUntilFrame(t, c, tc.lastReply)
			}

			for range newClients {
				runCalls(t, newClient(t, address), 1, 1)
			}
			runCalls(t, established, 1, 1)

			if n := dials.Load(); n != maxConns+newClients {
				t.Errorf("%v member connections, want %d: an established client was evicted", n, maxConns+newClients)
			}
			p.Close()
			verifyNoLeaks(t, p)
		})
	}
}

// While a GOAWAY is waiting for the end of a frame, the rest of that frame takes
// a different path to the client. If it is the first response, it must exempt
// the connection all the same.
func TestEviction_ResponseExemptsDrainingConn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Metrics: NewMetrics(nil)})
		client, member := servePipes(t, p)
		go discardAll(client)
		go discardAll(member)
		send := func(c net.Conn, b []byte) {
			_, err := c.Write(b)
			require.NoError(t, err)
			synctest.Wait()
		}

		const splitAt = 4 // inside the frame header
		response := encodeFrame(t, writeData)
		send(client, newClientFrames().openStream(1, unaryMethod).bytes())
		send(member, encodeFrame(t, writeSettings))
		send(member, response[:splitAt])
		c := p.openConns()[0]
		c.drain(stateDraining)
		synctest.Wait()
		if c.isExempt {
			t.Fatal("the connection is exempt before it has received a response")
		}

		send(member, response[splitAt:])
		if !c.isExempt {
			t.Error("the connection can be evicted although it has received a response")
		}
	})
}

func TestEviction_SparesClientWithCertificate(t *testing.T) {
	pki := newPKI(t)
	serverConfig, clientConfig := pki.serverConfig("h2"), pki.clientConfig("h2")
	serverConfig.ClientAuth, serverConfig.ClientCAs = tls.RequireAndVerifyClientCert, pki.roots
	clientConfig.Certificates = []tls.Certificate{pki.certs[clientName]}
	ep := startMember(t, respondWith(string(encodeFrame(t, writeSettings))))
	p := New(Config{MaxConnections: 1, Endpoints: []endpoint.Endpoint{ep}, timeouts: testTimeouts})
	address := pki.startProxyWith(t, p, &Listener{TLSConfig: func() *tls.Config { return serverConfig }})

	client := tls.Client(dialTCP(t, address), clientConfig)
	_, _ = client.Write(newClientFrames().bytes())
	readUntilFrame(t, client, http2.FrameSettings)
	require.Error(t, tls.Client(dialTCP(t, address), clientConfig).HandshakeContext(t.Context()))

	remaining := p.SetRoutes(endpoint.Routes{Actions: actions{ep: endpoint.Close}})[ep]
	require.Len(t, remaining, 1)
	require.Equal(t, clientName, remaining[0].CommonName)
}

func TestEviction_DuringHandshakeLogsNoCertificateWarning(t *testing.T) {
	var logs bytes.Buffer
	p := New(Config{MaxConnections: 1, Metrics: NewMetrics(nil), Logger: slog.New(slog.NewTextHandler(&logs, nil))})
	pki := newPKI(t)
	l := &Listener{TLSConfig: func() *tls.Config { return pki.serverConfig("h2") }}
	client, accepted := net.Pipe()
	_, next := net.Pipe()
	c := p.trackConn(accepted, l)
	defer p.untrackConn(c)
	handshakeErr := make(chan error, 1)
	go func() {
		_, err := p.handshakeAndPeek(c)
		handshakeErr <- err
	}()

	_, err := client.Write([]byte{0x16}) // the first byte of a ClientHello's record
	require.NoError(t, err)
	defer p.untrackConn(p.trackConn(next, l))

	require.Error(t, <-handshakeErr)
	require.Contains(t, logs.String(), "connection limit reached")
	require.NotContains(t, logs.String(), "TLS handshake failed")
}

// readUntilFrame reads frames from c up to and including the first of type
// last.
func readUntilFrame(t *testing.T, c net.Conn, last http2.FrameType) {
	t.Helper()
	for f := http2.NewFramer(nil, c); ; {
		frame, err := f.ReadFrame()
		require.NoError(t, err)
		if frame.Header().Type == last {
			return
		}
	}
}
