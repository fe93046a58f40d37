package cluster

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// These limits bound the memory that a member's response can consume (the bounded resources
// guarantee in docs/design/guarantees.md).
const (
	// maxMetricsBytes limits the whole body of /metrics, most of which is skipped.
	maxMetricsBytes = 8 << 20
	// maxParsedBytes separately limits the response headers, each line of /metrics, and the total
	// size of neededMetrics. It is small because metrics take many times their size once parsed.
	maxParsedBytes = 64 << 10
)

// These are the metrics that Parallax reads from etcd.
const (
	metricServerID          = "etcd_server_id"
	metricProcessStartTime  = "process_start_time_seconds"
	metricSnapshotsReceived = "etcd_network_snapshot_receive_success"
	metricSnapshotsSent     = "etcd_network_snapshot_send_success"
	metricSendFailures      = "etcd_network_snapshot_send_failures"
	metricQuota             = "etcd_server_quota_backend_bytes"
)

var neededMetrics = []string{
	metricServerID, metricProcessStartTime, metricSnapshotsReceived, metricSnapshotsSent, metricSendFailures,
	metricQuota,
}

// Quota returns the member's --quota-backend-bytes. The result is zero if the quota is unknown, and
// negative if it is disabled. If the last Status response lacks the quota, as with etcd 3.5, Quota
// reads /metrics, which takes up to five seconds.
func (t *Tracker) Quota(ctx context.Context, m *Member) int64 {
	quota := m.LastProbe().Status.GetDbSizeQuota()
	if quota != 0 || m.URL == "" {
		return quota
	}

	ctx, cancel := context.WithTimeout(ctx, 5*t.cfg.timeUnit)
	defer cancel()
	// If the request fails, the quota stays unknown.
	families, _ := t.fetchMetrics(ctx, m.prober)
	for _, metric := range families[metricQuota].GetMetric() {
		quota = int64(metric.GetGauge().GetValue())
	}
	return quota
}

// fetchMetrics returns the neededMetrics of an endpoint.
func (t *Tracker) fetchMetrics(ctx context.Context, p *prober) (families map[string]*dto.MetricFamily, err error) {
	err = t.getMetrics(ctx, p, func(header http.Header, body io.Reader) (err error) {
		if expfmt.ResponseFormat(header).FormatType() == expfmt.TypeProtoDelim {
			families, err = readProtobufMetrics(body)
			return err
		}

		needed, err := filterTextMetrics(body)
		if err != nil {
			return err
		}
		parser := expfmt.NewTextParser(model.LegacyValidation)
		families, err = parser.TextToMetricFamilies(bytes.NewReader(needed))
		return err
	})
	return families, err
}

// getMetrics requests /metrics over HTTP/1.1, and passes the response to read. It does not use an
// [http.Transport], which would log the unsolicited HTTP/2 frame that a gRPC-only port sends.
func (t *Tracker) getMetrics(ctx context.Context, p *prober, read func(http.Header, io.Reader) error) error {
	if t.cfg.NewTransport != nil {
		return errors.New("HTTP requests are not supported with a custom gRPC connection")
	}

	// The scheme is never sent. TLS is set up below if the endpoint uses it.
	url := "http://" + p.endpoint.Authority() + "/metrics"
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err
	}
	req.Close = true
	// Only the protobuf format says when a series was created.
	req.Header.Set("Accept", string(expfmt.NewFormat(expfmt.TypeProtoDelim))+", text/plain;q=0.5")

	conn, err := t.cfg.dial(ctx, p.endpoint, p.endpoint.Address)
	if err != nil {
		return err
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if p.endpoint.UsesTLS() {
		config := t.cfg.TLSConfigFor(p.endpoint.Host(), "http/1.1")
		if config == nil {
			return errors.Join(errNoTLSConfig, conn.Close())
		}
		config = config.Clone()
		config.ServerName = cmp.Or(config.ServerName, p.endpoint.Host())
		conn = tls.Client(conn, config)
	}
	defer conn.Close()

	if err := req.Write(conn); err != nil {
		return err
	}

	// http.ReadResponse does not limit the size of the headers, so limit the reader instead.
	limited := &io.LimitedReader{R: conn, N: maxParsedBytes}
	reader := bufio.NewReader(limited)
	first, err := reader.Peek(1)
	if err != nil {
		return err
	}
	if first[0] != 'H' { // an HTTP/1 response starts with "HTTP/"
		return errors.New("the port serves only gRPC")
	}

	resp, err := http.ReadResponse(reader, req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("unexpected HTTP status %s", resp.Status)
	}

	// Raise the limit for the body, with room for the overhead of chunked encoding. MaxBytesReader
	// enforces the real limit, because it returns an error where LimitedReader would silently
	// truncate the metrics.
	limited.N = 2 * maxMetricsBytes
	return read(resp.Header, http.MaxBytesReader(nil, resp.Body, maxMetricsBytes))
}

var errTooManySeries = errors.New("the response has too many series")

// readProtobufMetrics returns the neededMetrics from a stream of length-prefixed MetricFamily
// messages. Unlike expfmt's decoder, it skips the other families without decoding them, which
// bounds the memory that a member can make Parallax use.
func readProtobufMetrics(body io.Reader) (map[string]*dto.MetricFamily, error) {
	const maxNameBytes = 256
	families := map[string]*dto.MetricFamily{}
	reader := bufio.NewReaderSize(body, maxParsedBytes)
	for budget := maxParsedBytes; ; {
		length, err := binary.ReadUvarint(reader)
		if errors.Is(err, io.EOF) {
			return families, nil
		}
		if err != nil {
			return nil, err
		}
		// Clamp the untrusted length, so that the conversion cannot overflow.
		size := int(min(length, maxMetricsBytes))

		// The name is field 1, so encoders write it first.
		head, _ := reader.Peek(min(size, maxNameBytes)) // Discard reports a truncated message
		field, _, tagSize := protowire.ConsumeTag(head)
		if field != 1 {
			return nil, errors.New("a metric family does not start with its name")
		}

		if name, _ := protowire.ConsumeString(head[tagSize:]); slices.Contains(neededMetrics, name) {
			if budget -= size; budget < 0 {
				return nil, errTooManySeries
			}
			// The budget ensures that the message fits in the reader's buffer.
			message, _ := reader.Peek(size)
			families[name] = &dto.MetricFamily{}
			if err := proto.Unmarshal(message, families[name]); err != nil {
				return nil, err
			}
		}

		if _, err := reader.Discard(size); err != nil {
			return nil, err
		}
	}
}

// metricsLinePattern matches the start of a line in the Prometheus text format. It captures the
// metric name of a sample, HELP or TYPE line, and nothing for other comments and blank lines.
var metricsLinePattern = regexp.MustCompile(`^(?:# (?:HELP|TYPE) )?([\w:]+)|^#|^\n`)

// filterTextMetrics returns the lines of a text-format body that belong to neededMetrics. It fails
// on an incomplete body, because a counter that was cut off would appear to be zero.
func filterTextMetrics(body io.Reader) (needed []byte, err error) {
	reader := bufio.NewReaderSize(body, maxParsedBytes)
	for len(needed) <= maxParsedBytes {
		line, err := reader.ReadSlice('\n')
		if errors.Is(err, io.EOF) && len(line) == 0 {
			return needed, nil
		}
		if err != nil {
			return nil, err
		}

		match := metricsLinePattern.FindSubmatch(line)
		if match == nil {
			return nil, errors.New("the response is not in the text format of Prometheus")
		}
		if slices.Contains(neededMetrics, string(match[1])) {
			needed = append(needed, line...)
		}
	}
	return nil, errTooManySeries
}
