package proxy

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// Clients connect and disconnect at random while their connections are
// repeatedly moved to stateDraining or stateClosing. No client receives more
// than one GOAWAY, and nothing is leaked.
func TestDrain_ConcurrentWithConnectAndDisconnect(t *testing.T) {
	pki := newPKI(t)
	p := New(Config{
		Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{}),
			pki.startGRPCMember(t, &testService{})},
		MemberTLSConfig: pki.memberTLSConfig,
		Inspect:         inspectAll, Metrics: NewMetrics(nil),
	})
	plainAddr, tlsAddr := startProxy(t, p), pki.startProxy(t, p)
	ctx, cancel := context.WithCancel(t.Context())
	var clients, drainLoop sync.WaitGroup
	var duplicateGoAways, totalGoAways atomic.Int64

	for i := range 8 {
		clients.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(i), 7))
			for range 40 {
				numGoAways, err := runShortLivedClient(t, plainAddr, tlsAddr, pki, rng)
				if err != nil {
					t.Error(err)
				}
				totalGoAways.Add(int64(numGoAways))
				if numGoAways > 1 {
					duplicateGoAways.Add(1)
				}
			}
		})
	}

	drainLoop.Go(func() {
		rng := rand.New(rand.NewPCG(99, 7))
		for ctx.Err() == nil {
			for _, c := range p.openConns() {
				if rng.IntN(3) == 0 {
					c.drain([]connState{stateDraining, stateClosing}[rng.IntN(2)])
				}
			}
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Microsecond)
		}
	})

	clients.Wait()
	cancel()
	drainLoop.Wait()
	if totalGoAways.Load() == 0 || duplicateGoAways.Load() > 0 {
		t.Errorf("clients received %d GOAWAY frames; %d connections received more than one",
			totalGoAways.Load(), duplicateGoAways.Load())
	}
	shutdownCtx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	if err := p.Shutdown(shutdownCtx); err != nil {
		t.Error(err)
	}
	verifyNoLeaks(t, p)
}

// runShortLivedClient connects to one of the two addresses, sends some pings,
// and disconnects after a few milliseconds. It returns the number of GOAWAY
// frames that it received.
func runShortLivedClient(
	t *testing.T, plainAddr, tlsAddr string, pki *testPKI, rng *rand.Rand,
) (numGoAways int, err error) {
	address := plainAddr
	if rng.IntN(2) == 0 {
		address = tlsAddr
	}
	tcpConn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", address)
	if err != nil {
		return 0, err
	}
	defer tcpConn.Close()
	_ = tcpConn.SetDeadline(time.Now().Add(testTimeout))
	c := tcpConn
	if address == tlsAddr {
		c = tls.Client(tcpConn, pki.clientConfig("h2"))
	}

	pings := rng.IntN(100)
	f := newClientFrames()
	must(f.WriteSettingsAck())
	for range pings {
		must(f.WritePing(false, [8]byte{}))
	}
	go func() { _, _ = c.Write(f.bytes()) }()

	lifetime := time.Duration(rng.IntN(10)) * time.Millisecond
	framer := http2.NewFramer(nil, c)
	for first := true; ; first = false {
		frame, err := framer.ReadFrame()
		if err != nil {
			return numGoAways, nil // the lifetime expired, or the proxy closed the connection
		}
		if first {
			timer := time.AfterFunc(lifetime, func() { _ = tcpConn.SetReadDeadline(time.Unix(1, 0)) })
			defer timer.Stop()
		}
		if g, ok := frame.(*http2.GoAwayFrame); ok && g.ErrCode == http2.ErrCodeNo && g.LastStreamID == 1<<31-1 {
			numGoAways++
		}
	}
}

// drain always wakes the relay and causes a GOAWAY, even if it races with data
// from the member.
func TestDrain_AlwaysSendsGoAway(t *testing.T) {
	const clients = 30
	p := New(Config{Inspect: inspectAll, Metrics: NewMetrics(nil),
		Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			f := http2.NewFramer(c, nil)
			_ = f.WriteSettings()
			go func() { _, _ = io.Copy(io.Discard, c) }()
			for range 200 {
				if f.WritePing(false, [8]byte{}) != nil {
					return
				}
				time.Sleep(time.Duration(rand.IntN(1000)) * time.Microsecond)
			}
			<-t.Context().Done()
		})}})
	address := startProxy(t, p)
	var conns []*http2Client
	for range clients {
		c := dialHTTP2(t, address)
		c.readUntil(t, http2.FrameSettings)
		conns = append(conns, c)
	}

	for _, c := range p.openConns() {
		c.drain(stateDraining)
	}
	for _, c := range conns {
		c.readUntil(t, http2.FrameGoAway)
	}
	p.Close()
	verifyNoLeaks(t, p)
}

// Whatever frames the member sends, however they are split and whenever
// draining starts, the GOAWAY is inserted at a valid frame boundary, and never
// after the member's own GOAWAY.
func TestDrain_GoAwayNeverSplitsFrame(t *testing.T) {
	const numRuns = 60
	numInserted := 0
	for seed := range uint64(numRuns) {
		rng := rand.New(rand.NewPCG(seed, 3))
		sent, memberGoAwayOffset := randomMemberFrames(rng)
		start := make(chan struct{})
		p := New(Config{Inspect: inspectAll, Metrics: NewMetrics(nil),
			Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
				<-start
				for rest := sent; len(rest) > 0; {
					n := min(len(rest), 1+rng.IntN(60))
					if _, err := c.Write(rest[:n]); err != nil {
						return
					}
					rest = rest[n:]
					if rng.IntN(4) == 0 {
						time.Sleep(time.Duration(rng.IntN(300)) * time.Microsecond)
					}
				}
				_ = c.(*net.TCPConn).CloseWrite()
				discardAll(c)
			})}})
		c := dialHTTP2(t, startProxy(t, p))
		eventually(t, "the connection to have a member", func() bool { return p.numActiveConns() == 1 })
		conn := p.openConns()[0]

		close(start)
		time.Sleep(time.Duration(rand.IntN(3000)) * time.Microsecond) // drain at a random point in the stream
		conn.drain(stateDraining)
		got, err := io.ReadAll(c.conn)
		require.NoError(t, err)
		_ = c.conn.Close()

		offset, ok := findInsertedGoAway(sent, got, memberGoAwayOffset)
		numInserted += min(offset+1, 1)
		if !ok {
			t.Fatalf("seed %d: sent %d bytes, received %d; no valid GOAWAY insertion up to offset %d",
				seed, len(sent), len(got), offset)
		}
		p.Close()
		verifyNoLeaks(t, p)
	}
	if numInserted < numRuns/3 {
		t.Errorf("only %d of %d runs inserted a GOAWAY: the test's timing needs adjusting", numInserted, numRuns)
	}
}

// randomMemberFrames returns a random sequence of HTTP/2 frames that includes
// fragmented header blocks. If it contains a GOAWAY, memberGoAwayOffset is the
// position of that frame; otherwise it is -1.
func randomMemberFrames(rng *rand.Rand) (sent []byte, memberGoAwayOffset int) {
	var out bytes.Buffer
	f := http2.NewFramer(&out, nil)
	f.AllowIllegalWrites = true
	must(f.WriteSettings())
	memberGoAwayOffset = -1
	for i := range 30 {
		switch rng.IntN(5) {
		case 0:
			must(f.WriteData(uint32(2*i+1), false, make([]byte, rng.IntN(200))))
		case 1, 2:
			must(f.WriteHeaders(http2.HeadersFrameParam{StreamID: uint32(2*i + 1),
				BlockFragment: make([]byte, rng.IntN(20))}))
			for range rng.IntN(3) {
				must(f.WriteContinuation(uint32(2*i+1), false, make([]byte, rng.IntN(20))))
			}
			must(f.WriteContinuation(uint32(2*i+1), true, nil))
		case 3:
			must(f.WritePing(true, [8]byte{}))
		case 4:
			if memberGoAwayOffset < 0 && rng.IntN(20) == 0 {
				memberGoAwayOffset = out.Len()
				must(f.WriteGoAway(7, http2.ErrCodeEnhanceYourCalm, []byte("too_many_pings")))
			}
		}
	}
	return out.Bytes(), memberGoAwayOffset
}

// findInsertedGoAway returns the offset of the GOAWAY that got contains in
// addition to sent, or -1 if the two are equal. It reports whether that
// position is valid and all other bytes are unchanged.
func findInsertedGoAway(sent, got []byte, memberGoAwayOffset int) (offset int, ok bool) {
	if bytes.Equal(sent, got) {
		return -1, true
	}
	atBoundary := false // after a complete frame, and outside a header block
	for offset = 0; ; {
		if atBoundary && (memberGoAwayOffset < 0 || offset <= memberGoAwayOffset) &&
			bytes.HasPrefix(got[offset:], []byte(goAwayFrame)) {
			return offset, bytes.Equal(got[:offset], sent[:offset]) &&
				bytes.Equal(got[offset+len(goAwayFrame):], sent[offset:])
		}
		if offset >= len(sent) {
			return offset, false
		}
		typ, flags := http2.FrameType(sent[offset+3]), http2.Flags(sent[offset+4])
		atBoundary = (typ != http2.FrameHeaders && typ != http2.FrameContinuation) ||
			flags.Has(http2.FlagHeadersEndHeaders)
		offset += 9 + int(binary.BigEndian.Uint32(sent[offset:])>>8)
	}
}

// GOAWAY frames that the member sends after the proxy's are forwarded
// unchanged. grpc-go accepts a further GOAWAY as long as its last stream ID is
// not higher.
func TestDrain_ForwardsMemberGoAwayAfterInjectedOne(t *testing.T) {
	stop := make(chan struct{})
	p := New(Config{Inspect: inspectAll, Metrics: NewMetrics(nil),
		Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			f := http2.NewFramer(c, c)
			_ = f.WriteSettings()
			<-stop
			_ = f.WriteGoAway(1<<31-1, http2.ErrCodeNo, nil)
			_ = f.WriteGoAway(0, http2.ErrCodeNo, nil)
			_ = c.(*net.TCPConn).CloseWrite()
			discardAll(c)
		})}})
	c := dialHTTP2(t, startProxy(t, p))
	c.readUntil(t, http2.FrameSettings)
	p.openConns()[0].drain(stateDraining)
	c.readUntil(t, http2.FrameGoAway)

	close(stop)
	for _, want := range []uint32{1<<31 - 1, 0} {
		before, f := c.readUntil(t, http2.FrameGoAway)
		if len(before) > 0 || f.(*http2.GoAwayFrame).LastStreamID != want {
			t.Errorf("got %v after %v, want the member's GOAWAY with last stream ID %d", f, before, want)
		}
	}
	if _, err := c.ReadFrame(); !errors.Is(err, io.EOF) {
		t.Error(err)
	}
}
