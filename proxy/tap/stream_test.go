package tap

import (
	"slices"
	"strconv"
	"testing"
	"time"
)

// A client that cycles through a fixed sequence of methods must not hide any
// of them from the latency sample.
func TestLatencySampleCoversPeriodicClients(t *testing.T) {
	const callsPerMethod = 640
	for _, methods := range []int{1, 2, 3, 4, 8, 16} {
		timed := map[string]int{}
		tap := New(Config{
			Clock: time.Now,
			OnCallStart: func(method string) func(int, time.Duration) {
				return func(_ int, latency time.Duration) {
					if latency >= 0 {
						timed[method]++
					}
				}
			},
		})
		sc := newScript()
		for n := range methods * callsPerMethod {
			id := uint32(2*n + 1)
			sc.sendRequest(id, "/"+strconv.Itoa(n%methods), "request")
			sc.sendResponse(id, "response")
		}
		sc.feedTo(tap)
		for m := range methods {
			const want = callsPerMethod / 16
			if got := timed["/"+strconv.Itoa(m)]; got < want/2 || got > 2*want {
				t.Errorf("method %d of %d: timed %d calls, want about %d", m+1, methods, got, want)
			}
		}
	}
}

func TestLastProgressRequest_CountsOnlyProgressRequests(t *testing.T) {
	const progress = "\x1a\x00"
	for _, tt := range []struct {
		name, method, message string
		dir                   Direction
		want                  bool
	}{
		{"a progress request", watchMethod, progress, ClientToServer, true},
		{"a watch of a key with the same bytes", watchMethod, "\x0a\x04\x0a\x02" + progress, ClientToServer, false},
		{"a cancellation", watchMethod, "\x12\x00", ClientToServer, false},
		{"an empty request", watchMethod, "", ClientToServer, false},
		{"a response", watchMethod, progress, ServerToClient, false},
		{"another method", leaseKeepAliveMethod, progress, ClientToServer, false},
	} {
		message := grpcMessage(tt.message)
		for frameSize := 1; frameSize <= len(message); frameSize++ {
			sc := newScript()
			sc.openStream(1, tt.method)
			sc.startResponse(1)
			for frame := range slices.Chunk(message, frameSize) {
				sc.writeData(tt.dir, 1, false, frame)
			}
			tap := New(Config{Clock: time.Now})
			tap.propagatePanics = true
			sc.feedTo(tap)
			if got := !tap.LastProgressRequest().IsZero(); got != tt.want {
				t.Errorf("%s in frames of %d bytes: counted is %t, want %t", tt.name, frameSize, got, tt.want)
			}
		}
	}
}
