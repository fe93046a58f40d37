package proxy

import (
	"bytes"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func rstStream(id uint32, code http2.ErrCode) string {
	var frame bytes.Buffer
	_ = http2.NewFramer(&frame, nil).WriteRSTStream(id, code)
	return frame.String()
}

func TestAbort_CancelsCallOnMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: inspectNone})
		c := newStalledConn(t, p, watchMethod, "/etcdserverpb.KV/Put")
		c.askForProgress()
		before := c.receivedByMember.String()

		startAction(p, endpoint.Redirect)
		require.Equal(t, before+rstStream(1, http2.ErrCodeCancel), c.receivedByMember.String())
	})
}

func TestAbort_SplitsNoFrameOfClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: inspectNone})
		c := newStalledConn(t, p, watchMethod)
		c.askForProgress()
		before := c.receivedByMember.String()
		c.requests.header(3, ":path", "/etcdserverpb.KV/Put")
		block := c.requests.String()

		// The first byte leaves a frame unfinished. The next ones pass the end of that frame, where the
		// header block is still unfinished.
		_, _ = c.client.Write(c.requests.Next(1))
		startAction(p, endpoint.Redirect)
		for c.requests.Len() > 0 {
			_, _ = c.client.Write(c.requests.Next(1))
		}
		synctest.Wait()
		require.Equal(t, before+block+rstStream(1, http2.ErrCodeCancel), c.receivedByMember.String())
	})
}
