package tap

import (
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
