package listen

import (
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The listener is replaced ten times while clients connect as fast as they can.
// A client whose connection is reset at the moment of a handoff must succeed on
// its first retry.
func TestHandoff_LosesNoConnectionsUnderLoad(t *testing.T) {
	options := Options{ReusePort: true}
	old := startNamedServer(t, "0", "http://127.0.0.1:0", options)
	address := old.Addr().String()
	load := startLoadGenerator(t, 4, "tcp", address)
	for i := range 10 {
		replacement := startNamedServer(t, strconv.Itoa(i+1), "http://"+address, options)
		load.waitForResponses(t)
		old.closeGracefully(t.Context())
		if err := <-old.acceptErr; err == nil {
			t.Fatal("the accept loop did not end with an error")
		}
		if !old.hasReplacement(t.Context()) {
			t.Fatal("the replacement was not detected")
		}
		acceptedBefore := replacement.accepted.Load()
		load.waitForResponses(t)
		if replacement.accepted.Load() == acceptedBefore {
			t.Fatal("the replacement accepted no connections")
		}
		old = replacement
	}
	load.stop()
	t.Logf("%d connections, %d retried, %d lost", load.succeeded.Load(), load.retried.Load(), load.failed.Load())
	if load.failed.Load() > 0 {
		t.Errorf("%d connections lost", load.failed.Load())
	}
}

func TestCloseGracefully_WithoutReplacement(t *testing.T) {
	for _, options := range []Options{{}, {ReusePort: true}} {
		s := startNamedServer(t, "s", "http://127.0.0.1:0", options)
		_, err := fetchServerName("tcp", s.Addr().String())
		require.NoError(t, err)
		start := time.Now()
		s.closeGracefully(t.Context())
		t.Logf("reuse-port %v: closed within %v", options.ReusePort, time.Since(start))
		if err := <-s.acceptErr; err == nil {
			t.Fatal("the accept loop did not end with an error")
		}
		if s.hasReplacement(t.Context()) {
			t.Error("a replacement was detected although there is none")
		}
		s.closeGracefully(t.Context()) // a second call must not block
	}
}

// Connections in the kernel's accept queue must not be reset, because their
// clients may already have sent requests.
func TestCloseGracefully_DrainsAcceptQueue(t *testing.T) {
	for _, rawURL := range []string{"http://127.0.0.1:0", "unix://" + tempSocketPath(t)} {
		l, err := Open(t.Context(), parseURL(rawURL), Options{})
		require.NoError(t, err)
		const numQueued = 5
		for range numQueued {
			conn, err := net.Dial(l.Addr().Network(), l.Addr().String())
			require.NoError(t, err)
			defer conn.Close()
			_, err = conn.Write([]byte{7})
			require.NoError(t, err)
		}
		closed := make(chan struct{})
		go func() {
			l.closeGracefully(t.Context())
			close(closed)
		}()
		for range numQueued {
			conn, err := l.Accept()
			require.NoError(t, err, rawURL)
			b := make([]byte, 1)
			if _, err := io.ReadFull(conn, b); err != nil || b[0] != 7 {
				t.Errorf("%s: read %v, %v", rawURL, b, err)
			}
			conn.Close()
		}
		<-closed
		if conn, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("%s: %v, %v", rawURL, conn, err)
		}
	}
}

// If there is no accept loop to empty the queue, closeGracefully must still
// close the listener when its context is canceled.
func TestCloseGracefully_StopsWaitingWhenCanceled(t *testing.T) {
	l, err := Open(t.Context(), parseURL("http://127.0.0.1:0"), Options{})
	require.NoError(t, err)
	conn, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	defer conn.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	l.closeGracefully(ctx)
	if _, err := net.Dial("tcp", l.Addr().String()); err == nil {
		t.Error("the listener still accepts connections")
	}
}

func TestHasReplacement_UnixSocket(t *testing.T) {
	path := tempSocketPath(t)
	s := startNamedServer(t, "s", "unix://"+path, Options{})
	s.closeGracefully(t.Context())
	if s.hasReplacement(t.Context()) {
		t.Error("a replacement was detected although there is none")
	}
	startNamedServer(t, "next", "unix://"+path, Options{})
	if !s.hasReplacement(t.Context()) {
		t.Error("the replacement was not detected")
	}
}

func TestHasReplacement_ProbesWildcardAddressOnLoopback(t *testing.T) {
	for _, rawURL := range []string{"http://0.0.0.0:0", "http://:0"} {
		options := Options{ReusePort: true}
		old := startNamedServer(t, "old", rawURL, options)
		_, port, err := net.SplitHostPort(old.Addr().String())
		require.NoError(t, err)
		startNamedServer(t, "next", rawURL[:len(rawURL)-1]+port, options)
		old.closeGracefully(t.Context())
		if !old.hasReplacement(t.Context()) {
			t.Errorf("%s: the replacement was not detected", rawURL)
		}
	}
}
