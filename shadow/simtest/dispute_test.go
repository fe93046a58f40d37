package simtest

import (
	"fmt"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/shadow"
)

// Only the dispute can name the key: nothing is sampled or scanned, and the revisions stay equal.
func TestDispute_IsConfirmedWhileSamplingIsOff(t *testing.T) {
	for i := range 3 {
		t.Run(fmt.Sprint("client of m", i+1), func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				h.detector.SetLimits(shadow.Limits{})
				c, m3 := h.newClient(0), h.cluster.Members()[2]
				c.putInitialKeys()
				time.Sleep(time.Minute)

				h.mustInject(faultWrongWrite, m3)
				c.putThrough(h.cluster.Members()[i], "k1")
				if err := h.waitForKeyBlamedOn("k1", m3, 5*time.Second); err != nil {
					t.Error(err)
				}
			}, withoutScan, func(h *harness) { h.waitsForMajority = true })
		})
	}
}
