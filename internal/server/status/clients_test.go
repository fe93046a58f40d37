package status

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/proxy"
)

func TestWriteText_DescribesClients(t *testing.T) {
	ago := func(d time.Duration) report.Time { return report.Time{Time: newFixture().Now.Add(-d)} }
	refused := func(age time.Duration, isBlocked bool) proxy.Admission {
		return proxy.Admission{HasServed: true, IsBlocked: isBlocked, Refusals: []proxy.Refusal{{
			Connections: 14, LastAt: ago(age).Time, Address: "127.0.0.1", Err: errors.New("the name \x1b[2J is wrong"),
		}}}
	}
	var text strings.Builder
	for _, tt := range []struct {
		name                         string
		admission                    proxy.Admission
		failovers                    []report.Failover
		isDivergent, hasLostMajority bool
		keepsDivergent               bool
	}{
		{name: "no client yet"},
		{name: "all are refused", admission: refused(time.Second, true)},
		{name: "others are served", admission: refused(time.Second, false)},
		{name: "history", admission: refused(time.Hour, true), failovers: []report.Failover{{
			Member: "m1", Cause: report.FailoverUnreachable, Action: "close", Connections: 66,
			StartedAt: ago(time.Minute), EndedAt: ago(39 * time.Second),
		}}},
		{name: "nowhere to go", isDivergent: true, admission: refused(2*maxRefusalAge, true)},
		{name: "no drain", isDivergent: true, keepsDivergent: true},
		{name: "no majority", isDivergent: true, hasLostMajority: true},
	} {
		f := newFixture()
		f.Members[0].ClientConnections, f.Members[0].ProbeSeconds = new(66), 0.0835
		if tt.hasLostMajority {
			f.open(f.newHistory(keyOn2("/a", 9, 0), tieOf(1, 3)))
		} else if tt.isDivergent {
			f.open(f.newHistory(keyOn2("/a", 9, 0)))
		}
		f.Proxy = &ProxyState{
			ListenURLs: f.Proxy.ListenURLs, HasUsableEndpoint: true, ResetMode: config.ResetNone,
			Admission: tt.admission, Failovers: tt.failovers, DrainsDivergent: !tt.keepsDivergent,
			Drain: &report.Drain{Caches: report.CachesReset},
		}
		r := f.complete(t)
		fmt.Fprintf(&text, "-- %s --\n", tt.name)
		require.NoError(t, WriteText(&text, r, report.TextOptions{Width: 100}))
	}
	testutil.Golden(t, "testdata/clients.golden", text.String())
}
