package proxy

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// BenchmarkRelay measures the cost of a unary call in five configurations:
//
//   - "none" is a direct connection.
//   - io.Copy: the simplest possible relay, two io.Copy calls that use splice(2).
//   - untapped: this proxy without an inspector.
//   - ignored: this proxy with an inspector that selects no calls.
//   - inspected: this proxy with an inspector that selects every call.
//
// The traffic is valid gRPC, but neither end runs a gRPC library, so the result
// mostly reflects the relay. The response is 1 KiB for "get" and 500 KiB for
// "list". Run it with:
//
//	go test -run='^$' -bench=Relay -count=10 ./proxy | benchstat -row=/load -col=/relay -
func BenchmarkRelay(b *testing.B) {
	for _, load := range []struct {
		name         string
		responseSize int
	}{{"get", 1 << 10}, {"list", 500 << 10}} {
		for _, relay := range []string{"none", "io.Copy", "untapped", "ignored", "inspected"} {
			b.Run(fmt.Sprintf("load=%s/relay=%s", load.name, relay), func(b *testing.B) {
				exchange := newUnaryExchange(b, load.responseSize)
				ep := startMember(b, exchange.runServer)
				address := ep.Address
				p := New(Config{Endpoints: []endpoint.Endpoint{ep}, Metrics: NewMetrics(nil)})
				switch relay {
				case "none":
				case "io.Copy":
					direct := address
					address = startMember(b, func(c net.Conn) { relayWithIOCopy(b.Context(), c, direct) }).Address
				case "ignored":
					p.cfg.Inspect = inspectNone
					address = startProxy(b, p)
				case "inspected":
					p.cfg.Inspect = inspectAll
					address = startProxy(b, p)
				default:
					address = startProxy(b, p)
				}
				exchange.runClient(b, address)
				if testutil.CollectAndCount(p.cfg.Metrics.tapFailures) != 0 {
					b.Error("the tap failed, so the result is not meaningful")
				}
			})
		}
	}
}

// A unaryExchange holds the encoded request and response of a unary gRPC call.
// It is reused for every call by rewriting the stream IDs.
type unaryExchange struct {
	request, response                   []byte
	requestIDOffsets, responseIDOffsets []int // the position of the stream ID in each frame
}

func newUnaryExchange(b *testing.B, size int) *unaryExchange {
	var x unaryExchange
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encoder.SetMaxDynamicTableSize(0) // so that the same header bytes are valid for every call
	encodeHeaders := func(namesAndValues ...string) []byte {
		block.Reset()
		for i := 0; i < len(namesAndValues); i += 2 {
			field := hpack.HeaderField{Name: namesAndValues[i], Value: namesAndValues[i+1]}
			require.NoError(b, encoder.WriteField(field))
		}
		return bytes.Clone(block.Bytes())
	}

	encodeFrames := func(write func(f *http2.Framer) error) ([]byte, []int) {
		var out bytes.Buffer
		require.NoError(b, write(http2.NewFramer(&out, nil)))
		var idOffsets []int
		for i := 0; i < out.Len(); {
			idOffsets = append(idOffsets, i+5)
			i += 9 + int(binary.BigEndian.Uint32(out.Bytes()[i:])>>8)
		}
		return out.Bytes(), idOffsets
	}
	writeHeaders := func(f *http2.Framer, endStream bool, namesAndValues ...string) error {
		return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: encodeHeaders(namesAndValues...),
			EndHeaders: true, EndStream: endStream})
	}
	writeMessage := func(f *http2.Framer, endStream bool, size int) error {
		b := binary.BigEndian.AppendUint32([]byte{0}, uint32(size))
		for b = append(b, make([]byte, size)...); len(b) > 16<<10; b = b[16<<10:] {
			if err := f.WriteData(1, false, b[:16<<10]); err != nil {
				return err
			}
		}
		return f.WriteData(1, endStream, b)
	}

	x.request, x.requestIDOffsets = encodeFrames(func(f *http2.Framer) error {
		if err := writeHeaders(f, false, ":method", "POST", ":scheme", "http", ":path", "/etcdserverpb.KV/Range",
			":authority", "127.0.0.1:2379",
			"content-type", "application/grpc", "user-agent", "grpc-go/1.85.0", "te", "trailers"); err != nil {
			return err
		}
		return writeMessage(f, true, 40)
	})
	x.response, x.responseIDOffsets = encodeFrames(func(f *http2.Framer) error {
		if err := writeHeaders(f, false, ":status", "200", "content-type", "application/grpc"); err != nil {
			return err
		}
		if err := writeMessage(f, false, size); err != nil {
			return err
		}
		return writeHeaders(f, true, "grpc-status", "0", "grpc-message", "")
	})
	return &x
}

// setStreamID overwrites the stream IDs in b at the given offsets.
func setStreamID(b []byte, idOffsets []int, streamID uint32) {
	for _, i := range idOffsets {
		binary.BigEndian.PutUint32(b[i:], streamID)
	}
}

// emptySettingsFrame is a SETTINGS frame without parameters. Each side of an
// HTTP/2 connection must start with a SETTINGS frame.
var emptySettingsFrame = []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}

// runServer plays the member: it reads each request completely and writes the
// response.
func (x *unaryExchange) runServer(c net.Conn) {
	got, response := make([]byte, len(x.request)), bytes.Clone(x.response)
	if _, err := io.ReadFull(c, make([]byte, len(http2.ClientPreface)+len(emptySettingsFrame))); err != nil {
		return
	}
	if _, err := c.Write(emptySettingsFrame); err != nil {
		return
	}
	for {
		if _, err := io.ReadFull(c, got); err != nil {
			return
		}
		setStreamID(response, x.responseIDOffsets, binary.BigEndian.Uint32(got[5:]))
		if _, err := c.Write(response); err != nil {
			return
		}
	}
}

// runClient runs the benchmark loop, making one call at a time.
func (x *unaryExchange) runClient(b *testing.B, address string) {
	c := dialTCP(b, address)
	_, err := c.Write(append([]byte(http2.ClientPreface), emptySettingsFrame...))
	require.NoError(b, err)
	_, err = io.ReadFull(c, make([]byte, len(emptySettingsFrame)))
	require.NoError(b, err)
	response := make([]byte, len(x.response))
	b.SetBytes(int64(len(response)))
	b.ReportAllocs()
	for streamID := uint32(1); b.Loop(); streamID += 2 {
		setStreamID(x.request, x.requestIDOffsets, streamID)
		_, err := c.Write(x.request)
		require.NoError(b, err)
		_, err = io.ReadFull(c, response)
		require.NoError(b, err)
	}
}

// relayWithIOCopy relays client to address with one io.Copy per direction.
func relayWithIOCopy(ctx context.Context, client net.Conn, address string) {
	member, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err != nil {
		return
	}
	var wg sync.WaitGroup
	for _, conns := range [][2]net.Conn{{client, member}, {member, client}} {
		wg.Go(func() {
			_, _ = io.Copy(conns[0], conns[1])
			_ = client.Close()
			_ = member.Close()
		})
	}
	wg.Wait()
}
