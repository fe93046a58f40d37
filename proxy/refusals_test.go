package proxy

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A TCP forwarder without a backend accepts a connection and then closes it, without a TLS alert.
func TestAdmission_CountsSilentCloseUntilNewConnectionIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 1)
		close(c.closable)
		refused := c.dial()
		refused.request(1, watchMethod)
		require.NoError(t, refused.member.Close())

		c.conns[0].sendEvent("an old connection proves nothing")
		require.Len(t, c.Admission().Refusals, 1)
		assert.False(t, c.Admission().Refusals[0].HasEnded)

		c.connect()
		assert.True(t, c.Admission().Refusals[0].HasEnded)
	})
}
