package cluster

import "testing"

// StartT starts a cluster and closes it when the test finishes. If the test has
// failed, the last lines of each member's log are written to the test log.
func StartT(t testing.TB, opts Options) *Cluster {
	t.Helper()
	c, err := Start(t.Context(), opts)
	if err != nil {
		t.Fatalf("start cluster: %v", err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			for _, m := range c.Members {
				t.Logf("last log lines of %s (etcd %s, %s):\n%s",
					m.Name, m.Version, m.ClientURL, TailLog(m.LogPath, 20))
			}
		}
		if err := c.Close(); err != nil {
			t.Errorf("close cluster: %v", err)
		}
	})
	return c
}
