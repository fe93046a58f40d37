package tlsreload

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Metrics holds the gauges that a [Watcher] updates, labeled by role (see [Watcher.Watch]). It is
// safe for concurrent use.
type Metrics struct{ expiry, reloadSuccess *prometheus.GaugeVec }

// NewMetrics creates the metrics of a [Watcher] and registers them with reg. If
// reg is nil, they are not registered.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	return &Metrics{
		expiry: promauto.With(reg).NewGaugeVec(prometheus.GaugeOpts{
			Name: "parallax_tls_certificate_expiry_timestamp_seconds",
			Help: "Unix time when a TLS certificate that Parallax uses expires, " +
				"or for the role etcd, the first of the members' server certificates.",
		}, []string{"role", "type"}),
		reloadSuccess: promauto.With(reg).NewGaugeVec(prometheus.GaugeOpts{
			Name: "parallax_tls_last_reload_successful",
			Help: "1 if Parallax uses the current TLS files, and 0 if it has rejected them and keeps the old ones.",
		}, []string{"role"}),
	}
}

func (m *Metrics) setReloadResult(role string, err error) {
	success := 1.0
	if err != nil {
		success = 0
	}
	m.reloadSuccess.WithLabelValues(role).Set(success)
}

// setExpiry records when the certificate and the CA of the given role expire.
func (m *Metrics) setExpiry(role string, expiry Expiry) {
	for certType, expiresAt := range map[string]time.Time{"leaf": expiry.Cert, "ca": expiry.CA} {
		if !expiresAt.IsZero() {
			m.expiry.WithLabelValues(role, certType).Set(float64(expiresAt.Unix()))
		}
	}
}

// SetMemberExpiry records the earliest expiration time of the etcd members' server certificates.
// The zero time means that no certificate is known, and leaves the gauge unchanged.
func (m *Metrics) SetMemberExpiry(expiresAt time.Time) { m.setExpiry("etcd", Expiry{Cert: expiresAt}) }
