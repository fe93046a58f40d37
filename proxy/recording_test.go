package proxy

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// Recorded traffic of real etcd clients and members
// (proxy/tap/testdata/conversations) is relayed unchanged in both directions,
// however it is split into writes, while the tap decodes it.
func TestRelay_PreservesAndDecodesRecordedTraffic(t *testing.T) {
	files, err := filepath.Glob("tap/testdata/conversations/*.bin")
	if err != nil || len(files) < 10 {
		t.Fatalf("found %d recordings, want at least 10; error %v", len(files), err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			memberConns := make(chan net.Conn, 1)
			var calls atomic.Int64
			p := &Proxy{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
				memberConns <- c
				<-t.Context().Done()
			})}, NewInspectors: callHooks{onStart: func() { calls.Add(1) }}.inspectors}
			client := dialTCP(t, startProxy(t, p))
			deadline := time.Now().Add(time.Minute)
			_ = client.SetDeadline(deadline)
			chunks := readRecording(t, file)

			// The proxy dials the member only after it has received the client
			// preface, but a recording may start with data from the member. Send the
			// preface first.
			firstClientChunk := slices.IndexFunc(chunks, func(chunk recordedChunk) bool { return !chunk.fromMember })
			const prefaceLen = len(http2.ClientPreface)
			if _, err := client.Write(chunks[firstClientChunk].data[:prefaceLen]); err != nil {
				t.Fatal(err)
			}
			server := <-memberConns
			_ = server.SetDeadline(deadline)
			if _, err := io.ReadFull(server, make([]byte, prefaceLen)); err != nil {
				t.Fatal(err)
			}
			chunks[firstClientChunk].data = chunks[firstClientChunk].data[prefaceLen:]

			for i, chunk := range chunks {
				src, dst := net.Conn(client), server
				if chunk.fromMember {
					src, dst = server, client
				}
				if err := sendAndVerify(src, dst, chunk.data); err != nil {
					t.Fatalf("chunk %d: %v", i, err)
				}
			}

			eventually(t, "calls to be observed", func() bool { return calls.Load() > 0 })
			if n := testutil.CollectAndCount(p.Metrics.tapFailures); n != 0 {
				t.Error("the tap failed")
			}
		})
	}
}

// sendAndVerify writes b to src in pieces of random sizes, and checks that the
// same bytes arrive on dst.
func sendAndVerify(src, dst net.Conn, b []byte) error {
	sendErr := make(chan error, 1)
	go func() {
		for rest := b; len(rest) > 0; {
			n := min(len(rest), 1+rand.IntN(1+rand.IntN(4096)))
			if _, err := src.Write(rest[:n]); err != nil {
				sendErr <- err
				return
			}
			rest = rest[n:]
		}
		sendErr <- nil
	}()
	got := make([]byte, len(b))
	_, err := io.ReadFull(dst, got)
	if err == nil && !bytes.Equal(got, b) {
		err = errors.New("the received bytes differ from those sent")
	}
	return errors.Join(err, <-sendErr)
}

type recordedChunk struct {
	fromMember bool
	data       []byte
}

// readRecording parses a file in the format described in
// proxy/tap/testdata/conversations/README.md.
func readRecording(t *testing.T, file string) (chunks []recordedChunk) {
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for len(b) > 0 {
		n := 5 + int(binary.BigEndian.Uint32(b[1:5]))
		chunks = append(chunks, recordedChunk{fromMember: b[0] == 'D', data: b[5:n]})
		b = b[n:]
	}
	return chunks
}
