package tap

import (
	"bytes"
	"testing"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

func TestTap_FailsUnlessConnectionIsHTTP2(t *testing.T) {
	for _, prefix := range []string{"GET /version HTTP/1.1\r\n", "PRI * HTTP/1.1", "\x16\x03\x01", "\x00",
		http2.ClientPreface + "\x00\x00\x00\x06"} {
		tap := New(Config{})
		tap.Feed(ClientToServer, []byte(prefix))
		tap.Feed(ClientToServer, make([]byte, 9))
		if reason, _ := tap.Failed(); reason != ReasonNotHTTP2 {
			t.Errorf("after %q: failure reason = %q, want %q", prefix, reason, ReasonNotHTTP2)
		}
	}

	tap := New(Config{})
	for i := range http2.ClientPreface {
		tap.Feed(ClientToServer, []byte(http2.ClientPreface[i:i+1]))
		if reason, failed := tap.Failed(); failed {
			t.Fatalf("tap failed with %q at byte %d of the preface", reason, i)
		}
	}
}

func TestTap_LimitsOpenStreams(t *testing.T) {
	tap := New(Config{})
	sc := newScript()
	for i := range uint32(maxOpenStreams) {
		sc.writeHeaders(ClientToServer, 2*i+1, true, ":path", rangeMethod)
	}
	sc.feedTo(tap)
	if n := len(tap.streams); n != maxOpenStreams {
		t.Fatalf("%d streams, want %d", n, maxOpenStreams)
	}

	sc.chunks = nil
	sc.writeHeaders(ClientToServer, 2*maxOpenStreams+1, true, ":path", rangeMethod)
	sc.feedTo(tap)
	if reason, _ := tap.Failed(); reason != ReasonMemory {
		t.Fatalf("failure reason = %q, want %q", reason, ReasonMemory)
	}
}

// A panic in the tap or an inspector makes only that tap fail, and does not
// reach the caller of Feed.
func TestTap_RecoversFromPanic(t *testing.T) {
	tap := New(Config{Inspect: func(inspect.Call) inspect.Inspector { panic("injected panic") }})
	sc := newScript()
	sc.sendRequest(1, rangeMethod, "key")
	sc.feedTo(tap) // feeding continues after the panic

	if reason, _ := tap.Failed(); reason != ReasonPanic {
		t.Fatalf("failure reason = %q, want %q", reason, ReasonPanic)
	}
	if !bytes.Contains(tap.PanicStack(), []byte("TestTap_RecoversFromPanic")) {
		t.Fatalf("the stack does not show the place of the panic:\n%s", tap.PanicStack())
	}
	if len(tap.streams) != 0 {
		t.Fatal("the failed tap did not release its streams")
	}
	tap.Close()
}
