package server

import (
	"fmt"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// Alerts distinguish clusters by a label that every Parallax metric has. Its
// value is --cluster-name, or the cluster ID if that flag is not set.
func TestMetrics_HaveClusterLabel(t *testing.T) {
	c := etcdtest.Start(t, 3, 10)
	for clusterName, want := range map[string]string{"": fmt.Sprintf("%x", c.ID), "prod": "prod"} {
		_, _, adminAddr := startServer(t, "--endpoints="+c.URLs()[0], "--cluster-name="+clusterName)
		waitFor(t, "all series to have the label value "+want, func() bool {
			_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/metrics")
			numSeries, numLabeled := 0, 0
			for line := range strings.Lines(body) {
				if strings.HasPrefix(line, "parallax_") {
					numSeries++
					numLabeled += strings.Count(line, `etcd_cluster="`+want+`"`)
				}
			}
			return numSeries > 100 && numLabeled == numSeries
		})
	}
}
