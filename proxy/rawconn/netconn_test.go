package rawconn

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/nettest"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// newWrappedPair returns a connection from WrapNetConn, its peer, and a counter
// of the buffers in use.
func newWrappedPair(t *testing.T) (wrapped net.Conn, peer *net.TCPConn, buffersInUse *atomic.Int32) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = listener.Close() }()
	c, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	accepted, err := listener.Accept()
	require.NoError(t, err)
	buffersInUse = new(atomic.Int32)
	wrapped = WrapNetConn(&BufferPool{onUsageChange: func(n int) { buffersInUse.Add(int32(n)) }}, c)
	t.Cleanup(func() { _, _ = wrapped.Close(), accepted.Close() })
	return wrapped, accepted.(*net.TCPConn), buffersInUse
}

func TestWrapNetConn_PreservesData(t *testing.T) {
	wrapped, peer, buffersInUse := newWrappedPair(t)
	sent := make([]byte, 10<<20)
	for i := range sent {
		sent[i] = byte(i * i >> 8)
	}

	go func() { // echo everything back
		_, _ = io.Copy(peer, peer)
		_ = peer.CloseWrite()
	}()
	writeErr := make(chan error, 1)
	go func() {
		_, err := wrapped.Write(sent)
		writeErr <- errors.Join(err, wrapped.(*netConn).Conn.(*net.TCPConn).CloseWrite())
	}()

	// Read a single byte first, so that the rest of that chunk stays in the
	// buffer.
	got, err := io.ReadAll(io.MultiReader(io.LimitReader(wrapped, 1), wrapped))
	if err := errors.Join(err, <-writeErr); err != nil || !bytes.Equal(got, sent) {
		t.Fatalf("the %d echoed bytes differ from the %d sent; error %v", len(got), len(sent), err)
	}
	if n := buffersInUse.Load(); n != 0 {
		t.Errorf("%d buffers are still in use", n)
	}
}

func TestWrapNetConn_DeadlineAndCloseInterruptRead(t *testing.T) {
	wrapped, peer, buffersInUse := newWrappedPair(t)
	b := make([]byte, 10)
	require.NoError(t, wrapped.SetReadDeadline(time.Now().Add(time.Millisecond)))
	n, err := wrapped.Read(b)
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
	assert.Zero(t, n)
	assert.Zero(t, buffersInUse.Load(), "buffers in use after the deadline")

	require.NoError(t, wrapped.SetReadDeadline(time.Time{}))
	_, err = peer.Write([]byte("hello"))
	require.NoError(t, err)
	if n, err := wrapped.Read(b); err != nil || string(b[:n]) != "hello" {
		t.Errorf("after clearing the deadline, Read returned %q, %v", b[:n], err)
	}

	readErr := make(chan error)
	go func() {
		_, err := wrapped.Read(b)
		readErr <- err
	}()
	require.NoError(t, wrapped.Close())
	// Callers rely on net.ErrClosed to distinguish a local close from a member
	// failure.
	if err := <-readErr; !errors.Is(err, net.ErrClosed) {
		t.Error(err)
	}
}

func TestWrapNetConn_ImplementsNetConn(t *testing.T) {
	nettest.TestConn(t, func() (c1, c2 net.Conn, stop func(), err error) {
		c1, peer, _ := newWrappedPair(t)
		c2 = WrapNetConn(new(BufferPool), peer)
		return c1, c2, func() { _, _ = c1.Close(), c2.Close() }, nil
	})
}

// Several goroutines may use a net.Conn at once. Each byte must then arrive exactly once.
func TestWrapNetConn_AllowsConcurrentReadsAndWrites(t *testing.T) {
	const numGoroutines, size = 4, 4 << 20
	wrapped, peer, _ := newWrappedPair(t)
	go func() { // echo everything back
		_, _ = io.CopyN(peer, peer, numGoroutines*size)
		_ = peer.CloseWrite()
	}()

	var received [numGoroutines]bytes.Buffer
	var wg sync.WaitGroup
	require.NoError(t, wrapped.SetDeadline(time.Now().Add(testutil.WaitTimeout)))
	for i := range numGoroutines {
		wg.Go(func() {
			_, err := wrapped.Write(bytes.Repeat([]byte{byte(i)}, size))
			assert.NoError(t, err)
		})
		wg.Go(func() {
			_, err := received[i].ReadFrom(wrapped)
			assert.NoError(t, err)
		})
	}
	wg.Wait()

	for writer := range numGoroutines {
		total := 0
		for i := range received {
			total += bytes.Count(received[i].Bytes(), []byte{byte(writer)})
		}
		assert.Equal(t, size, total, "bytes from writer %d", writer)
	}
}
