package tap

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// A recordingInspector reassembles the messages of every
// call. It panics if the tap breaks the contract of [inspect.Inspector].
type recordingInspector struct {
	panicInEnd bool // End panics after it has recorded the call
	calls      []*recordedCall
}

type recordedCall struct {
	inspector      *recordingInspector
	method         string
	messages       [2][]string // the complete messages, indexed by Direction
	partial        [2][]byte
	code           int
	hasEnded       bool
	wasInterrupted bool
}

// newTap returns a tap that reports to r and does not recover from panics.
func (r *recordingInspector) newTap() *Tap {
	t := New(Config{Inspect: r.startCall})
	t.propagatePanics = true
	return t
}

func (r *recordingInspector) startCall(info inspect.Call) inspect.Inspector {
	call := &recordedCall{inspector: r, method: info.Method}
	r.calls = append(r.calls, call)
	return call
}

func (c *recordedCall) RequestData(data []byte, size int, isLast bool) {
	c.record(ClientToServer, data, size, isLast)
}

func (c *recordedCall) ResponseData(data []byte, size int, isLast bool) {
	c.record(ServerToClient, data, size, isLast)
}

func (c *recordedCall) record(dir Direction, data []byte, size int, isLast bool) {
	if c.hasEnded {
		panic("data after the end of the inspection")
	}
	c.partial[dir] = append(c.partial[dir], data...)
	if n := len(c.partial[dir]); n > size || isLast != (n == size) || (len(data) == 0 && size > 0) {
		panic(fmt.Sprintf("part of %d bytes ends at byte %d of %d, and isLast is %v", len(data), n, size, isLast))
	}
	if isLast {
		c.messages[dir] = append(c.messages[dir], string(c.partial[dir]))
		c.partial[dir] = nil
	}
}

func (c *recordedCall) End(code int, wasInterrupted bool) {
	if c.hasEnded {
		panic("End was called twice")
	}
	if !wasInterrupted && len(c.partial[ClientToServer])+len(c.partial[ServerToClient]) > 0 {
		panic("a partial message was not reported as an interruption")
	}
	c.hasEnded, c.code, c.wasInterrupted = true, code, wasInterrupted
	if c.inspector.panicInEnd {
		panic("bug in the inspector")
	}
}

// summary returns one line for each call, in the order in which they started.
func (r *recordingInspector) summary() (lines []string) {
	for _, c := range r.calls {
		state := "open"
		if c.hasEnded {
			state = fmt.Sprint("code=", c.code)
		}
		if c.wasInterrupted {
			state += " interrupted"
		}
		requests, responses := c.messages[ClientToServer], c.messages[ServerToClient]
		lines = append(lines, inspectionSummary(c.method, requests, responses, state))
	}
	return lines
}

func inspectionSummary(method string, requests, responses []string, state string) string {
	return fmt.Sprintf("%s %q → %q %s", method, requests, responses, state)
}

func TestTap_InspectsMessages(t *testing.T) {
	for name, tc := range map[string]struct {
		write               func(*script) // continues a call whose first request is "a"
		requests, responses []string
		state               string
	}{
		"messages in both directions": {
			write: func(sc *script) {
				sc.writeData(ClientToServer, 1, true, slices.Concat(grpcMessage(""), grpcMessage("b")))
				sc.sendResponse(1, "x", "", "y")
			},
			requests: []string{"a", "", "b"}, responses: []string{"x", "", "y"}, state: "code=0",
		},
		"request after the end of the response": {
			write: func(sc *script) {
				sc.sendTrailers(1, "7", "")
				sc.writeData(ClientToServer, 1, true, grpcMessage("b"))
			},
			requests: []string{"a"}, state: "code=7",
		},
		"reset between messages": {
			write:    func(sc *script) { sc.resetStream(ClientToServer, 1) },
			requests: []string{"a"}, state: "code=1",
		},
		"reset within a length prefix": {
			write: func(sc *script) {
				sc.writeData(ServerToClient, 1, false, []byte{0, 0})
				sc.resetStream(ServerToClient, 1)
			},
			requests: []string{"a"}, state: "code=1 interrupted",
		},
		"compressed message": {
			write:    func(sc *script) { sc.writeData(ClientToServer, 1, false, grpcMessageWithFlag(1, "b")) },
			requests: []string{"a"}, state: "code=-1 interrupted",
		},
		"message of 2 GiB": {
			write:    func(sc *script) { sc.writeData(ClientToServer, 1, false, []byte{0, 0x80, 0, 0, 0}) },
			requests: []string{"a"}, state: "code=-1 interrupted",
		},
		"tap fails": {
			write:    func(sc *script) { sc.writeData(ServerToClient, 99, false, []byte{0}) },
			requests: []string{"a"}, state: "code=-1 interrupted",
		},
	} {
		t.Run(name, func(t *testing.T) {
			sc := newScript()
			sc.openStream(1, rangeMethod)
			sc.writeData(ClientToServer, 1, false, grpcMessage("a"))
			tc.write(sc)
			want := []string{inspectionSummary(rangeMethod, tc.requests, tc.responses, tc.state)}
			for _, size := range []int{1, 1 << 20} {
				inspector := &recordingInspector{}
				tap := inspector.newTap()
				for _, c := range rechunk(sc.chunks, func() int { return size }) {
					tap.Feed(c.dir, c.data)
				}
				if diff := cmp.Diff(want, inspector.summary()); diff != "" {
					t.Errorf("in chunks of %d bytes (-want +got):\n%s", size, diff)
				}
			}
		})
	}
}

// A panic in End escapes from neither Feed nor Close, and the other inspections
// still end.
func TestTap_RecoversFromPanicInInspector(t *testing.T) {
	for _, isResponseSent := range []bool{true, false} {
		sc := newScript()
		for _, id := range []uint32{1, 3, 5} {
			sc.sendRequest(id, rangeMethod, "a")
		}
		if isResponseSent {
			sc.sendResponse(1, "x")
		}
		inspector := &recordingInspector{panicInEnd: true}
		tap := New(Config{Inspect: inspector.startCall})
		sc.feedTo(tap)
		tap.Close()

		if reason, _ := tap.Failed(); (reason == ReasonPanic) != isResponseSent || tap.PanicStack() == nil {
			t.Errorf("failure reason = %q, stack = %q", reason, tap.PanicStack())
		}
		if got := inspector.summary(); strings.Contains(fmt.Sprint(got), "open") {
			t.Errorf("not all inspections have ended: %q", got)
		}
	}
}

func TestTap_ReportsTimeout(t *testing.T) {
	for value, want := range map[string]time.Duration{
		"4999870u": 4999870 * time.Microsecond, "2M": 2 * time.Minute, "": 0, "S": 0, "5x": 0, "-1S": 0, "99999999H": 0,
	} {
		got := time.Duration(-1)
		sc := newScript()
		sc.writeHeaders(ClientToServer, 1, false, ":path", "/etcdserverpb.KV/Range", "grpc-timeout", value)
		sc.feedTo(New(Config{Inspect: func(call inspect.Call) inspect.Inspector {
			got = call.Timeout
			return nil
		}}))
		if got != want {
			t.Errorf("%q: got %v, want %v", value, got, want)
		}
	}
}

// The shadow must learn when a watch ends whose messages it could not see.
func TestTap_ReportsEndOfUndecodedCall(t *testing.T) {
	for flag, want := range [][]uint32{nil, {1}} {
		var got []uint32
		sc := newScript()
		sc.openStream(1, watchMethod)
		sc.writeData(ClientToServer, 1, false, grpcMessageWithFlag(byte(flag), "a"))
		tap := New(Config{Inspect: inspectAll, OnUndecodedCallEnd: func(id uint32, _ int) { got = append(got, id) }})
		sc.feedTo(tap)
		assert.Empty(t, got)
		tap.Close()
		assert.Equal(t, want, got)
	}
}
