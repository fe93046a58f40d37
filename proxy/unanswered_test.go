package proxy

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestUnanswered_LastsUntilMemberAnswers(t *testing.T) {
	for name, end := range map[string]func(*Proxy, *scriptedConn){
		"a slow handshake ends": func(_ *Proxy, c *scriptedConn) { _, _ = c.responses.WriteTo(c.member) },
		"the probes fail too":   func(p *Proxy, _ *scriptedConn) { startAction(p, endpoint.Redirect) },
		"no client tries again": func(*Proxy, *scriptedConn) { time.Sleep(RefusalWindow) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := New(Config{Inspect: inspectNone})
				c := newScriptedConn(t, p)
				time.Sleep(MaxFirstAnswerWait / 2)
				require.Empty(t, p.Unanswered())
				time.Sleep(MaxFirstAnswerWait)
				require.Equal(t, map[endpoint.Endpoint]int64{p.cfg.Endpoints[0]: 1}, p.Unanswered())

				end(p, c)
				synctest.Wait()
				require.Empty(t, p.Unanswered())
			})
		})
	}
}
