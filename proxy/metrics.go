package proxy

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// Metrics holds the Prometheus collectors of a [Proxy]. No label value is ever
// taken from client input.
type Metrics struct {
	clientConns   prometheus.Gauge
	rejectedConns *prometheus.CounterVec
	memberConns   *prometheus.GaugeVec
	dials         *prometheus.CounterVec
	goAwaysSent   prometheus.Counter
	drainedConns  *prometheus.CounterVec
	tapFailures   *prometheus.CounterVec
	skippedCalls  *prometheus.CounterVec
	calls         *prometheus.CounterVec
	callDurations *prometheus.HistogramVec

	// The byte counters are looked up once, because the relay updates them on
	// every read.
	bytesToMember prometheus.Counter
	bytesToClient prometheus.Counter

	byMethod   map[string]methodMetrics // keyed by Proxy.KnownMethods and otherMethodLabel
	totalCalls atomic.Int64
}

// methodMetrics caches the collectors of one gRPC method, to avoid a label
// lookup on every call.
type methodMetrics struct {
	calls          prometheus.Counter
	observeLatency func(time.Duration)
}

// Values of the "reason" label of parallax_proxy_connections_rejected_total.
const (
	reasonShutdown        = "shutting_down"         // the proxy is shutting down
	reasonConnLimit       = "connection_limit"      // Proxy.MaxConnections was reached
	reasonPerIPLimit      = "per_ip_limit"          // Proxy.MaxConnectionsPerIP was reached
	reasonTLSHandshake    = "tls_handshake"         // the client's TLS handshake failed or timed out
	reasonNoData          = "no_data"               // the client disconnected or timed out before its first request
	reasonLoop            = "loop"                  // this process dialed itself; see Proxy.IsSelfConnection
	reasonRequestFiltered = "unsafe_http_request"   // the requestFilter rejected an HTTP/1.1 request
	reasonNoMember        = "no_member"             // no endpoint was reachable
	reasonFDExhausted     = "file_descriptor_limit" // no file descriptor was available to accept or dial
)

// Values of the "result" label of parallax_proxy_dials_total.
const (
	dialResultOK     = "ok"
	dialResultFailed = "failed"
)

// Values of the "tap" label of parallax_proxy_member_connections.
const (
	tapEnabledLabel  = "enabled"
	tapDisabledLabel = "disabled"
)

// otherMethodLabel is the "method" label value for methods that are not in
// Proxy.KnownMethods.
const otherMethodLabel = "other"

// NewMetrics creates the collectors of a [Proxy] and registers them with reg.
// If reg is nil, they are not registered.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	factory := promauto.With(reg)
	newCounter := func(name, help string) prometheus.Counter {
		return factory.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	newCounterVec := func(name, help string, labels ...string) *prometheus.CounterVec {
		return factory.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}

	relayedBytes := newCounterVec("parallax_proxy_bytes_total",
		"Total number of bytes relayed between clients and etcd members, excluding TLS overhead.", "direction")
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
		bytesToMember: relayedBytes.WithLabelValues("to_member"),
		bytesToClient: relayedBytes.WithLabelValues("to_client"),
		dials: newCounterVec("parallax_proxy_dials_total",
			"Total number of attempts to connect to the etcd endpoint on behalf of a client, by result.",
			"etcd_endpoint", "result"),
		goAwaysSent: newCounter("parallax_proxy_goaways_total",
			"Total number of HTTP/2 GOAWAY frames that Parallax sent to make a client reconnect."),
		drainedConns: newCounterVec("parallax_proxy_connections_drained_total",
			"Total number of connections that Parallax closed to move their clients away from the etcd endpoint.",
			"etcd_endpoint"),
		tapFailures: newCounterVec("parallax_proxy_tap_failures_total",
			"Total number of client connections that Parallax stopped inspecting but continued to relay, by reason.",
			"reason"),
		skippedCalls: newCounterVec("parallax_proxy_requests_skipped_total",
			"Total number of gRPC requests that were relayed but could not be copied for inspection, by reason.",
			"reason"),
		calls: newCounterVec("parallax_proxy_requests_total",
			"Total number of gRPC requests that clients started on inspected connections, by method.", "method"),
		callDurations: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name: "parallax_proxy_request_duration_seconds",
			Help: "Time from the end of a gRPC request to the end of its response, " +
				"measured for one in 16 requests on each inspected connection.",
			Buckets: prometheus.ExponentialBuckets(0.0005, 2, 16), // 0.5 ms to 16 s
		}, []string{"method"}),
	}
}

// initLabels creates the series for all endpoints, methods and rejection
// reasons with a value of zero, so that Prometheus sees the first event as an
// increase.
func (m *Metrics) initLabels(endpoints []endpoint.Endpoint, methods []string) {
	for _, ep := range endpoints {
		m.drainedConns.WithLabelValues(ep.String())
		m.dials.WithLabelValues(ep.String(), dialResultOK)
		m.dials.WithLabelValues(ep.String(), dialResultFailed)
		m.memberConns.WithLabelValues(ep.String(), tapEnabledLabel)
		m.memberConns.WithLabelValues(ep.String(), tapDisabledLabel)
	}

	for _, reason := range []string{
		reasonShutdown, reasonConnLimit, reasonPerIPLimit, reasonTLSHandshake, reasonNoData,
		reasonLoop, reasonRequestFiltered, reasonNoMember, reasonFDExhausted,
	} {
		m.rejectedConns.WithLabelValues(reason)
	}

	m.byMethod = make(map[string]methodMetrics)
	for _, method := range append([]string{otherMethodLabel}, methods...) {
		// A histogram has many series, so create it only when it is first used.
		histogram := sync.OnceValue(func() prometheus.Observer { return m.callDurations.WithLabelValues(method) })
		m.byMethod[method] = methodMetrics{
			calls:          m.calls.WithLabelValues(method),
			observeLatency: func(latency time.Duration) { histogram().Observe(latency.Seconds()) },
		}
	}
}

func (m *Metrics) countRejection(reason string) { m.rejectedConns.WithLabelValues(reason).Inc() }

func (m *Metrics) countDial(ep endpoint.Endpoint, err error) {
	result := dialResultOK
	if err != nil {
		result = dialResultFailed
	}
	m.dials.WithLabelValues(ep.String(), result).Inc()
}

// memberConnGauge returns the gauge of open connections to ep that have, or do
// not have, a working tap.
func (m *Metrics) memberConnGauge(ep endpoint.Endpoint, tapDisabled bool) prometheus.Gauge {
	if tapDisabled {
		return m.memberConns.WithLabelValues(ep.String(), tapDisabledLabel)
	}
	return m.memberConns.WithLabelValues(ep.String(), tapEnabledLabel)
}

func (m *Metrics) countSkippedCall(reason string) { m.skippedCalls.WithLabelValues(reason).Inc() }

// countCall counts a new gRPC call, and returns the function that records its
// latency.
func (m *Metrics) countCall(method string) (observeLatency func(time.Duration)) {
	m.totalCalls.Add(1)
	collectors, ok := m.byMethod[method]
	if !ok {
		collectors = m.byMethod[otherMethodLabel]
	}
	collectors.calls.Inc()
	return collectors.observeLatency
}

// TotalCalls returns the number of gRPC calls that clients have started on
// connections with a working tap.
func (m *Metrics) TotalCalls() int64 { return m.totalCalls.Load() }
