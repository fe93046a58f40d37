package proxy

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow"
	"github.com/etcd-parallax/parallax/shadow/reset"
)

const abortDelay = 2 * time.Second

var (
	compacted         = inspect.Status{Code: codes.OutOfRange, Message: "compacted"}
	compactedTrailers = encodeTrailers(compacted)
)

// abortCalls aborts calls on p's only connection, after abortDelay.
func abortCalls(p *Proxy, ids ...uint32) {
	for _, id := range ids {
		p.openConns()[0].Abort(id, inspect.Ending{Status: compacted, At: time.Now().Add(abortDelay)})
	}
}

func TestAbort_EndsOnlyThatCallOfGRPCClient(t *testing.T) {
	t.Parallel()
	p := New(Config{Endpoints: []endpoint.Endpoint{startEchoMember(t)}, Inspect: inspectNone})
	cc := newGRPCConn(t, startProxy(t, p))
	watch := openStream(t, cc, watchMethod)
	require.NoError(t, exchange(watch))
	lease := openStream(t, cc, keepAliveMethod)
	require.NoError(t, exchange(lease))

	p.openConns()[0].Abort(1, inspect.Ending{Status: compacted})
	require.ErrorIs(t, watch.RecvMsg(nil), status.Error(compacted.Code, compacted.Message))
	require.NoError(t, errors.Join(exchange(lease), exchange(openStream(t, cc, watchMethod))))
}

// A frameScript builds one direction of an HTTP/2 connection.
type frameScript struct {
	bytes.Buffer
	*http2.Framer
}

func newFrameScript(preface string) *frameScript {
	s := new(frameScript)
	s.Framer = http2.NewFramer(&s.Buffer, nil)
	s.WriteString(preface)
	_ = s.WriteSettings()
	return s
}

// header adds a block with one field, which spans two frames.
func (s *frameScript) header(id uint32, namesAndValues ...string) {
	var block bytes.Buffer
	for field := range slices.Chunk(namesAndValues, 2) {
		_ = hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true})
	}
	_ = s.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Next(1)})
	_ = s.WriteContinuation(id, true, block.Bytes())
}

// A scriptedConn is a connection through a proxy in simulated time.
type scriptedConn struct {
	client, member      net.Conn
	requests, responses *frameScript
	received            testutil.LogBuffer // by the client
	receivedByMember    testutil.LogBuffer
	numTaken            int // see takeFrames
}

func newScriptedConn(t *testing.T, p *Proxy) *scriptedConn {
	c := &scriptedConn{requests: newFrameScript(http2.ClientPreface), responses: newFrameScript("")}
	c.client, c.member = servePipes(t, p)
	go func() { _, _ = io.Copy(&c.receivedByMember, c.member) }()
	go func() { _, _ = io.Copy(&c.received, c.client) }()
	_, _ = c.requests.WriteTo(c.client)
	return c
}

func (c *scriptedConn) request(id uint32, method string) {
	if method == watchMethod {
		c.call(id, method, &etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{
			CreateRequest: &etcdserverpb.WatchCreateRequest{Key: []byte("a")},
		}})
		return
	}
	c.requests.header(id, ":path", method)
	_, _ = c.requests.WriteTo(c.client)
	synctest.Wait()
}

// call starts a call, and sends its first message in two frames.
func (c *scriptedConn) call(id uint32, method string, request proto.Message) {
	body, _ := proto.Marshal(request)
	message := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)
	c.requests.header(id, ":path", method)
	_ = c.requests.WriteData(id, false, message[:len(message)-1])
	_ = c.requests.WriteData(id, false, message[len(message)-1:])
	_, _ = c.requests.WriteTo(c.client)
	synctest.Wait()
}

// startWatch starts a watch on stream 1, and sends its response headers.
func (c *scriptedConn) startWatch() {
	c.request(1, watchMethod)
	c.responses.header(1, ":status", "200")
	_, _ = c.responses.WriteTo(c.member)
}

// respond sends a DATA frame from the member.
func (c *scriptedConn) respond(id uint32, data string) {
	_ = c.responses.WriteData(id, false, []byte(data))
	_, _ = c.responses.WriteTo(c.member)
	synctest.Wait()
}

// A watch cannot end between these two halves of a gRPC message.
const messageStart, messageEnd = "\x00\x00\x00\x00\x02a", "b"

func TestAbort_WaitsForEndOfMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: inspectNone})
		c := newScriptedConn(t, p)
		c.startWatch()
		c.respond(1, messageStart)
		abortCalls(p, 1)
		time.Sleep(time.Minute)
		require.NotContains(t, c.received.String(), compactedTrailers)
		c.respond(1, messageEnd)
		require.Contains(t, c.received.String(), compactedTrailers)
	})
}

// A defragmenting member sends no response headers for a new watch.
func TestAbort_EndsWatchWithoutResponseHeaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: inspectNone})
		c := newStalledConn(t, p, watchMethod)
		abortCalls(p, 1)
		time.Sleep(abortDelay - time.Millisecond)
		require.Empty(t, c.takeFrames(t))
		time.Sleep(time.Millisecond)
		require.Equal(t, []string{"1 200 application/grpc 11"}, c.takeFrames(t))
	})
}

func TestAbort_DoesNotSplitHeaderBlockOfAnotherStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: inspectNone})
		c := newScriptedConn(t, p)
		c.startWatch()
		c.request(3, keepAliveMethod)
		c.responses.header(3, ":status", "200")
		_, _ = c.member.Write(c.responses.Next(frameHeaderLen + 1)) // the first of the block's two frames
		abortCalls(p, 1)
		time.Sleep(time.Minute)
		require.NotContains(t, c.received.String(), compactedTrailers)

		_, _ = c.responses.WriteTo(c.member)
		synctest.Wait()
		require.Contains(t, c.received.String(), compactedTrailers)
	})
}

func TestAbort_IsReportedAsImpossibleIfTapFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var numFailures atomic.Int64
		detector := shadow.New(shadow.Config{
			OnResetFailure: func(Client) { numFailures.Add(1) }, Registerer: prometheus.NewRegistry(),
		}, cluster.NewTracker(cluster.Config{}))
		c := newScriptedConn(t, New(Config{Inspect: decodeWith(detector)}))
		c.startWatch()
		c.respond(1, messageStart)
		detector.Resetter().Begin(reset.All)
		time.Sleep(time.Minute)
		require.Zero(t, numFailures.Load())

		c.request(2, watchMethod) // a client must not use an even stream ID
		require.EqualValues(t, 1, numFailures.Load())
		require.False(t, detector.Resetter().IsResetting())
	})
}

// addRandomResponses interleaves messages on the streams 1, 3 and 5, in frames that can
// be padded and can end anywhere. It returns each stream's offsets between messages.
func addRandomResponses(s *frameScript, rng *rand.Rand, sizes []byte) map[uint32][]int {
	boundaries, unsent := map[uint32][]int{1: {0}, 3: {0}, 5: {0}}, map[uint32][]byte{1: nil, 3: nil, 5: nil}
	randomID := func() uint32 { return 1 + 2*rng.Uint32N(3) }
	for _, size := range sizes {
		id, isCompressed := randomID(), size%2
		unsent[id] = binary.BigEndian.AppendUint32(append(unsent[id], isCompressed), uint32(size))
		unsent[id] = append(unsent[id], make([]byte, size)...)
		boundaries[id] = append(boundaries[id], len(unsent[id]))
	}
	for hasStarted := map[uint32]bool{}; len(unsent) > 0; {
		id := randomID()
		if !hasStarted[id] {
			s.header(id, ":status", "200")
			hasStarted[id] = true
		}
		n := min(len(unsent[id]), rng.IntN(40))
		paddings := [][]byte{nil, make([]byte, rng.IntN(4))}
		_ = s.WriteDataPadded(id, false, unsent[id][:n], paddings[rng.IntN(2)])
		if unsent[id] = unsent[id][n:]; len(unsent[id]) == 0 {
			delete(unsent, id)
		}
	}
	return boundaries
}

// Wherever an abort and a GOAWAY meet the member's bytes, the client receives all of those
// bytes, and one valid end of each watch.
func FuzzAbort(f *testing.F) {
	for seed := range uint64(50) {
		f.Add(seed, []byte{0, 1, 200, 7, 64, 255, 30, 0})
	}
	f.Fuzz(func(t *testing.T, seed uint64, sizes []byte) {
		synctest.Test(t, func(t *testing.T) {
			rng, p := rand.New(rand.NewPCG(seed, 0)), New(Config{Inspect: inspectAll})
			c := newScriptedConn(t, p)
			c.request(1, watchMethod)
			c.request(3, keepAliveMethod)
			c.request(5, watchMethod)
			boundaries := addRandomResponses(c.responses, rng, sizes[:min(len(sizes), 64)])
			sent := bytes.Clone(c.responses.Bytes())

			_, _ = c.member.Write(c.responses.Next(1 + rng.IntN(len(sent))))
			abortCalls(p, 1, 5)
			time.Sleep(abortDelay)
			if rng.IntN(2) == 0 {
				p.openConns()[0].drain(stateDraining)
			}
			for c.responses.Len() > 0 {
				_, _ = c.member.Write(c.responses.Next(1 + rng.IntN(100)))
			}
			synctest.Wait()

			relayed, ended := removeInsertedFrames(t, []byte(c.received.String()), boundaries)
			if slices.Sort(ended); !slices.Equal(ended, []uint32{1, 5}) {
				t.Errorf("the streams %v were ended, want 1 and 5", ended)
			}
			if !bytes.Equal(relayed, sent) {
				t.Errorf("the client received\n%x\nbut the member sent\n%x", relayed, sent)
			}
		})
	})
}

// removeInsertedFrames returns received without the inserted frames, and the streams of the
// trailers. It fails unless the trailers follow the SETTINGS frame, are at one of the boundaries, and
// include the response headers exactly if the member has not sent any. A stream must not end as
// unavailable before the GOAWAY.
func removeInsertedFrames(t *testing.T, received []byte, boundaries map[uint32][]int) (relayed []byte, ended []uint32) {
	framer, offsets := http2.NewFramer(nil, bytes.NewReader(received)), map[uint32]int{}
	sawGoAway := false
	for len(received) > 0 {
		frame, err := framer.ReadFrame()
		require.NoError(t, err, "the client received invalid HTTP/2")
		header := frame.Header()
		raw := received[:frameHeaderLen+header.Length]
		received = received[len(raw):]
		switch frame := frame.(type) {
		case *http2.GoAwayFrame:
			sawGoAway = true
			continue
		case *http2.DataFrame:
			offsets[header.StreamID] += len(frame.Data())
		case *http2.HeadersFrame:
			if !frame.StreamEnded() {
				offsets[header.StreamID] = 0
				break
			}
			offset, hasStarted := offsets[header.StreamID]
			trailers, hasHeaders := strings.CutPrefix(string(frame.HeaderBlockFragment()), responseHeaders)
			require.NotEmpty(t, relayed, "stream %d was ended before the SETTINGS frame", header.StreamID)
			require.Contains(t, boundaries[header.StreamID], offset, "stream %d was cut", header.StreamID)
			require.NotEqual(t, hasStarted, hasHeaders, "stream %d needs one set of headers", header.StreamID)
			require.True(t, sawGoAway || trailers == compactedTrailers, "the GOAWAY must come first")
			ended = append(ended, header.StreamID)

			next, err := framer.ReadFrame()
			require.NoError(t, err, "RST_STREAM must follow the trailers")
			raw = received[:frameHeaderLen+next.Header().Length]
			require.Equal(t, rstStream(header.StreamID, http2.ErrCodeNo), string(raw))
			received = received[len(raw):]
			continue
		}
		relayed = append(relayed, raw...)
	}
	return relayed, ended
}
