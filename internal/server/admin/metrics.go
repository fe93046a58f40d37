package admin

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Values of the "reason" label of parallax_admin_rejections_total.
const (
	reasonHost         = "host_not_allowed"
	reasonCrossOrigin  = "cross_origin"
	reasonMethod       = "method_not_allowed"
	reasonTooManyConns = "connection_limit"
)

// Metrics holds the Prometheus collectors of a [Server].
type Metrics struct {
	rejected *prometheus.CounterVec
}

// NewMetrics creates the metrics of a [Server] and registers them with reg. If
// reg is nil, they are not registered.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{rejected: promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
		Name: "parallax_admin_rejections_total",
		Help: "Total number of times that the admin or metrics listener rejected a client, by reason.",
	}, []string{"reason"})}

	// Initialize every series to zero, or rate() would miss its first
	// increment.
	for _, reason := range []string{reasonHost, reasonCrossOrigin, reasonMethod, reasonTooManyConns} {
		m.rejected.WithLabelValues(reason)
	}
	return m
}
