package proxy

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// Metrics holds the Prometheus collectors of a [Proxy]. No label value is ever taken from client
// input.
type Metrics struct {
	clientConns       prometheus.Gauge
	rejectedConns     *prometheus.CounterVec
	memberConns       *prometheus.GaugeVec
	drainedConns      *prometheus.CounterVec
	restartCheckWaits *prometheus.CounterVec
	tapFailures       *prometheus.CounterVec
	calls             *prometheus.CounterVec
	callDurations     *prometheus.HistogramVec

	// recordCall holds the function that records a finished call, for each of Config.KnownMethods
	// and otherMethodLabel. It is read-only after initLabels.
	recordCall map[string]func(code int, latency time.Duration)
	totalCalls atomic.Int64
}

// Values of the "reason" label of parallax_proxy_connections_rejected_total.
const (
	reasonShutdown        = "shutting_down"         // the proxy is shutting down
	reasonConnLimit       = "connection_limit"      // Config.MaxConnections was reached
	reasonPerIPLimit      = "per_ip_limit"          // Config.MaxConnectionsPerIP was reached
	reasonTLSHandshake    = "tls_handshake"         // the client's TLS handshake failed or timed out
	reasonNoData          = "no_data"               // the client disconnected or timed out before its first request
	reasonLoop            = "loop"                  // this process dialed itself; see Config.IsSelfConnection
	reasonRequestFiltered = "unsafe_http_request"   // the requestFilter rejected an HTTP/1.1 request
	reasonNoMember        = "no_member"             // no endpoint was reachable
	reasonFDExhausted     = "file_descriptor_limit" // no file descriptor was available to accept or dial
)

// Values of the "tap" label of parallax_proxy_member_connections.
const (
	tapEnabledLabel  = "enabled"
	tapDisabledLabel = "disabled"
)

// otherMethodLabel is the "method" label value for methods that are not in Config.KnownMethods.
const otherMethodLabel = "other"

// NewMetrics creates the collectors of a [Proxy] and registers them with reg. If reg is nil, they
// are not registered.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	factory := promauto.With(reg)
	newCounterVec := func(name, help string, labels ...string) *prometheus.CounterVec {
		return factory.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}

	return &Metrics{
		clientConns: factory.NewGauge(prometheus.GaugeOpts{
			Name: "parallax_proxy_connections", Help: "Number of open client connections.",
		}),
		rejectedConns: newCounterVec("parallax_proxy_connections_rejected_total",
			"Total number of client connections that were closed before an etcd member served them, by reason.",
			"reason"),
		memberConns: factory.NewGaugeVec(prometheus.GaugeOpts{
			Name: "parallax_proxy_member_connections",
			Help: "Number of client connections that are being relayed to the etcd endpoint.",
		}, []string{"etcd_endpoint", "tap"}),
		drainedConns: newCounterVec("parallax_proxy_connections_drained_total",
			"Total number of connections that Parallax redirected or closed to leave the etcd endpoint.",
			"etcd_endpoint"),
		restartCheckWaits: newCounterVec("parallax_proxy_restart_check_waits_total",
			"Total number of client connections that waited for the restart check of their member, by result.",
			"result"),
		tapFailures: newCounterVec("parallax_proxy_tap_failures_total",
			"Total number of client connections that Parallax stopped inspecting but continued to relay, by reason.",
			"reason"),
		calls: newCounterVec("parallax_proxy_requests_total",
			"Total number of gRPC and gateway requests that have ended on inspected connections, "+
				"by method and status code.",
			"method", "code"),
		callDurations: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name: "parallax_proxy_request_duration_seconds",
			Help: "Time from the end of a gRPC or gateway request to the end of its response, " +
				"measured for one in 16 requests on each inspected connection.",
			Buckets: prometheus.ExponentialBuckets(0.0005, 2, 16), // 0.5 ms to 16 s
		}, []string{"method"}),
	}
}

// initLabels creates the series for all endpoints, methods and rejection reasons with a value of
// zero, so that Prometheus sees the first event as an increase.
func (m *Metrics) initLabels(endpoints []endpoint.Endpoint, methods []string) {
	for _, ep := range endpoints {
		m.drainedConns.WithLabelValues(ep.String())
		m.memberConns.WithLabelValues(ep.String(), tapEnabledLabel)
		m.memberConns.WithLabelValues(ep.String(), tapDisabledLabel)
	}

	for _, reason := range []string{
		reasonShutdown, reasonConnLimit, reasonPerIPLimit, reasonTLSHandshake, reasonNoData,
		reasonLoop, reasonRequestFiltered, reasonNoMember, reasonFDExhausted,
	} {
		m.rejectedConns.WithLabelValues(reason)
	}

	for _, result := range []string{waitChecked, waitClosed, waitUnchecked} {
		m.restartCheckWaits.WithLabelValues(result)
	}

	m.recordCall = make(map[string]func(int, time.Duration))
	for _, method := range append([]string{otherMethodLabel}, methods...) {
		// A histogram has many series, so create it only when it is first used.
		histogram := sync.OnceValue(func() prometheus.Observer { return m.callDurations.WithLabelValues(method) })
		// Look up the counter for the common case once, instead of on every call.
		succeeded := m.calls.WithLabelValues(method, codes.OK.String())
		m.recordCall[method] = func(code int, latency time.Duration) {
			if code == int(codes.OK) {
				succeeded.Inc()
			} else {
				m.calls.WithLabelValues(method, codeLabel(code)).Inc()
			}
			// The tap times only a sample of the calls, and passes a negative latency for the rest.
			if latency >= 0 {
				histogram().Observe(latency.Seconds())
			}
		}
	}
}

// codeLabel returns the name of a status code, or "Unknown" if gRPC defines none.
func codeLabel(code int) string {
	if code < 0 || code > int(codes.Unauthenticated) {
		return codes.Unknown.String()
	}
	return codes.Code(code).String()
}

func (m *Metrics) countRejection(reason string) { m.rejectedConns.WithLabelValues(reason).Inc() }

// memberConnGauge returns the gauge of open connections to ep that have, or do not have, a working
// tap.
func (m *Metrics) memberConnGauge(ep endpoint.Endpoint, tapDisabled bool) prometheus.Gauge {
	if tapDisabled {
		return m.memberConns.WithLabelValues(ep.String(), tapDisabledLabel)
	}
	return m.memberConns.WithLabelValues(ep.String(), tapEnabledLabel)
}

// startCall returns the function that records the end of a new gRPC call.
func (m *Metrics) startCall(method string) func(code int, latency time.Duration) {
	m.totalCalls.Add(1)
	if record, ok := m.recordCall[method]; ok {
		return record
	}
	return m.recordCall[otherMethodLabel]
}

// TotalCalls returns the number of gRPC calls that clients have started on connections with a
// working tap.
func (p *Proxy) TotalCalls() int64 { return p.cfg.Metrics.totalCalls.Load() }
