package proxy

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

var uncheckedEndpoint, otherEndpoint = endpoint.Endpoint{Address: "unchecked"}, endpoint.Endpoint{Address: "other"}

// A checkFixture is a proxy in simulated time whose member awaits its restart check.
type checkFixture struct {
	*Proxy
	t        *testing.T
	listener *fakeListener
	// silence is how long the member takes to send its first bytes.
	silence time.Duration
	dialErr atomic.Pointer[syscall.Errno]
	// request is what the clients send first.
	request string
}

func newCheckFixture(t *testing.T) *checkFixture {
	f := &checkFixture{t: t, listener: newFakeListener(), request: http2.ClientPreface}
	f.Proxy = New(Config{
		Endpoints: []endpoint.Endpoint{uncheckedEndpoint}, RequestRestartCheck: func(endpoint.Endpoint) {},
	})
	f.cfg.MemberHTTPEndpoints = []endpoint.Endpoint{{Address: "gateway"}}
	f.cfg.dialContext = func(context.Context, endpoint.Endpoint) (net.Conn, error) {
		if err := f.dialErr.Swap(nil); err != nil {
			return nil, *err
		}
		member, proxySide := net.Pipe()
		go func() { _, _ = io.Copy(io.Discard, member) }()
		time.AfterFunc(f.silence, func() { _, _ = member.Write([]byte{0}) })
		return proxySide, nil
	}
	serveOn(t, f.Proxy, f.listener)
	return f
}

func routesWithCheck(state endpoint.RestartCheckState) endpoint.Routes {
	return endpoint.Routes{
		Priority: [][]endpoint.Endpoint{{uncheckedEndpoint}},
		RestartChecks: map[endpoint.Endpoint]endpoint.RestartCheckState{
			uncheckedEndpoint: state, otherEndpoint: endpoint.RestartCheckPassed,
		},
	}
}

// routeTo sends new clients to ep, while the restart checks of both endpoints are pending.
func (f *checkFixture) routeTo(ep endpoint.Endpoint, responding ...endpoint.Endpoint) {
	f.SetRoutes(endpoint.Routes{
		Priority: [][]endpoint.Endpoint{{ep}},
		RestartChecks: map[endpoint.Endpoint]endpoint.RestartCheckState{
			uncheckedEndpoint: endpoint.RestartCheckPending, otherEndpoint: endpoint.RestartCheckPending,
		},
		BeingChecked: responding,
	})
}

func (f *checkFixture) setRoutesInOneSecond(routes endpoint.Routes) {
	time.AfterFunc(time.Second, func() { f.SetRoutes(routes) })
}

const isServed, isClosed = true, false

// expect opens a connection, and verifies when it receives a byte or is closed.
func (f *checkFixture) expect(wantServed bool, wantDelay time.Duration) {
	f.t.Helper()
	client, proxySide := net.Pipe()
	defer client.Close()
	startedAt := time.Now()
	f.listener.accepts <- acceptResult{conn: proxySide}
	_, _ = io.WriteString(client, f.request)
	n, _ := client.Read(make([]byte, 1))
	if delay := time.Since(startedAt); (n > 0) != wantServed || delay != wantDelay {
		f.t.Errorf("received %d bytes after %v, want any: %t, after %v", n, delay, wantServed, wantDelay)
	}
}

func (f *checkFixture) expectWaits(result string, want float64) {
	f.t.Helper()
	synctest.Wait()
	if got := promtest.ToFloat64(f.cfg.Metrics.restartCheckWaits.WithLabelValues(result)); got != want {
		f.t.Errorf("%v waits have the result %s, want %v", got, result, want)
	}
}

func TestCheckWait(t *testing.T) {
	for name, run := range map[string]func(*checkFixture){
		"ends with the check": func(f *checkFixture) {
			f.setRoutesInOneSecond(routesWithCheck(endpoint.RestartCheckPassed))
			f.expect(isServed, time.Second)
			f.expect(isServed, 0)
			f.expectWaits(waitChecked, 1)
		},
		"requests one check, which releases every client": func(f *checkFixture) {
			var numRequests atomic.Int32
			f.cfg.RequestRestartCheck = func(endpoint.Endpoint) { numRequests.Add(1) }
			f.setRoutesInOneSecond(routesWithCheck(endpoint.RestartCheckPassed))
			time.AfterFunc(time.Second/2, func() { f.expect(isServed, time.Second/2) })
			f.expect(isServed, time.Second)
			f.expectWaits(waitChecked, 2)
			assert.EqualValues(f.t, 1, numRequests.Load())
		},
		"ends if the check is impossible": func(f *checkFixture) {
			f.setRoutesInOneSecond(routesWithCheck(endpoint.RestartCheckImpossible))
			f.expect(isServed, time.Second)
			f.expect(isServed, 0)
			f.expectWaits(waitUnchecked, 1)
		},
		"discards the bytes of a drained member": func(f *checkFixture) {
			routes := routesWithCheck(endpoint.RestartCheckImpossible)
			routes.Actions = map[endpoint.Endpoint]endpoint.Action{uncheckedEndpoint: endpoint.Close}
			f.setRoutesInOneSecond(routes)
			f.expect(isClosed, time.Second)
			f.expectWaits(waitClosed, 1)
		},
		"begins at the first bytes": func(f *checkFixture) {
			f.silence = time.Minute
			f.expect(isServed, time.Minute+MaxRestartCheckWait)
		},
		"is shared, even if no routes arrive": func(f *checkFixture) {
			time.AfterFunc(time.Second, func() { f.expect(isServed, MaxRestartCheckWait-time.Second) })
			f.expect(isServed, MaxRestartCheckWait)
			f.expect(isServed, 0)
			f.expectWaits(waitUnchecked, 2)
		},
		"is granted again only after a check": func(f *checkFixture) {
			f.expect(isServed, MaxRestartCheckWait)
			f.SetRoutes(routesWithCheck(endpoint.RestartCheckImpossible))
			f.SetRoutes(routesWithCheck(endpoint.RestartCheckPending))
			f.expect(isServed, 0)
			f.SetRoutes(routesWithCheck(endpoint.RestartCheckPassed))
			f.SetRoutes(routesWithCheck(endpoint.RestartCheckPending))
			f.expect(isServed, MaxRestartCheckWait)
		},
		"is granted again only after a refusal": func(f *checkFixture) {
			f.expect(isServed, MaxRestartCheckWait)
			f.dialErr.Store(new(syscall.ETIMEDOUT))
			f.expect(isClosed, 0)
			f.expect(isServed, 0)
			for _, refusal := range []syscall.Errno{syscall.ECONNREFUSED, syscall.EHOSTUNREACH, syscall.ENOENT} {
				f.dialErr.Store(&refusal)
				f.expect(isClosed, 0)
				f.expect(isServed, MaxRestartCheckWait)
			}
		},
		"is shared by the members that respond after a start": func(f *checkFixture) {
			f.routeTo(uncheckedEndpoint, uncheckedEndpoint, otherEndpoint)
			time.AfterFunc(time.Second, func() {
				f.routeTo(otherEndpoint, uncheckedEndpoint, otherEndpoint)
				f.expect(isServed, MaxRestartCheckWait-time.Second)
			})
			f.expect(isServed, MaxRestartCheckWait)
			f.expect(isServed, 0)
		},
		"is not shared by a member that starts later": func(f *checkFixture) {
			f.routeTo(uncheckedEndpoint, uncheckedEndpoint)
			f.expect(isServed, MaxRestartCheckWait)
			f.routeTo(otherEndpoint, uncheckedEndpoint, otherEndpoint)
			f.expect(isServed, MaxRestartCheckWait)
		},
		"is not shared by a member that has restarted": func(f *checkFixture) {
			f.routeTo(uncheckedEndpoint, uncheckedEndpoint, otherEndpoint)
			f.expect(isServed, MaxRestartCheckWait)
			f.routeTo(uncheckedEndpoint, uncheckedEndpoint)
			f.routeTo(otherEndpoint, uncheckedEndpoint, otherEndpoint)
			f.expect(isServed, MaxRestartCheckWait)
		},
		"is not shared by a member that has refused a connection": func(f *checkFixture) {
			f.routeTo(uncheckedEndpoint, uncheckedEndpoint, otherEndpoint)
			f.expect(isServed, MaxRestartCheckWait)
			f.routeTo(otherEndpoint, uncheckedEndpoint, otherEndpoint)
			f.dialErr.Store(new(syscall.ECONNREFUSED))
			f.expect(isClosed, 0)
			f.expect(isServed, MaxRestartCheckWait)
		},
		"is granted again after a refusal at the gateway's address": func(f *checkFixture) {
			f.request = "GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n"
			f.expect(isServed, MaxRestartCheckWait)
			f.dialErr.Store(new(syscall.ECONNREFUSED))
			f.expect(isClosed, 0)
			f.expect(isServed, MaxRestartCheckWait)
		},
		"gives way to a member that has passed": func(f *checkFixture) {
			routes := routesWithCheck(endpoint.RestartCheckPending)
			routes.Priority = [][]endpoint.Endpoint{{otherEndpoint}, {uncheckedEndpoint}}
			f.setRoutesInOneSecond(routes)
			f.expect(isClosed, MaxRestartCheckWait)
			f.expect(isServed, 0)
			f.expectWaits(waitUnchecked, 0)
		},
		"does not give way if the request may have been applied": func(f *checkFixture) {
			f.request = "POST /v3/kv/put HTTP/1.1\r\nHost: etcd\r\n\r\n"
			routes := routesWithCheck(endpoint.RestartCheckPending)
			routes.Priority = [][]endpoint.Endpoint{{otherEndpoint}, {uncheckedEndpoint}}
			f.setRoutesInOneSecond(routes)
			f.expect(isServed, MaxRestartCheckWait)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { run(newCheckFixture(t)) })
		})
	}
}
