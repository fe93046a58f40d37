package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// floodSubcommand runs the scrapers. They have their own process, because they would
// otherwise delay the goroutines that measure the puts.
const floodSubcommand = "flood"

// These are the names of the figures of the scrapers section.
const (
	directPut     = "direct-put"  // the median, in ms
	proxiedPut    = "proxied-put" // the median, in ms
	putRatio      = "put-ratio"
	directPutP99  = "direct-put-p99" // in ms
	probesServed  = "probes-served"  // in percent
	scrapesServed = "scrapes-served" // in percent
)

// A flood describes clients that send requests to the metrics listener without a pause. A client
// reconnects whenever Parallax closes its connection.
type flood struct {
	row, title string
	clients    int
	request    string
}

// These are the parts of the floods' requests.
const (
	getMetrics = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: gzip\r\n"
	getReadyz  = "GET /readyz HTTP/1.1\r\nHost: localhost\r\n"
	keepAlive  = "\r\n"
	reconnect  = "Connection: close\r\n\r\n"
)

var floods = []flood{
	{parallaxName, "no scrapers", 0, ""},
	{parallaxName + "-200", "200 scrapers", 200, getMetrics + keepAlive},
	{parallaxName + "-readyz", "200 clients of `/readyz`", 200, getReadyz + keepAlive},
	{parallaxName + "-1000", "1,000 scrapers", 1000, getMetrics + keepAlive},
	{parallaxName + "-reconnect", "1,000 scrapers, new connections", 1000, getMetrics + reconnect},
	{parallaxName + "-tiny", "1,000 scrapers, 19 KB of tiny headers, unfinished", 1000, getMetrics + tinyHeaders(3800)},
	// The remaining requests just fit into maxMetricsRequestSize in internal/server/admin.
	{parallaxName + "-long", "1,000 scrapers, a header of 7 KB", 1000, getMetrics + longHeader + keepAlive},
	{
		parallaxName + "-tiny-reconnect", "1,000 scrapers, 70 tiny headers, new connections",
		1000, getMetrics + tinyHeaders(70) + reconnect,
	},
}

var longHeader = "Cookie: " + strings.Repeat("x", 7000) + "\r\n"

// tinyHeaders returns n distinct header lines of five bytes each.
func tinyHeaders(n int) string {
	var headers strings.Builder
	for i := range n {
		fmt.Fprintf(&headers, "%03x:\n", i)
	}
	return headers.String()
}

func floodOfRow(row string) flood {
	for _, f := range floods {
		if f.row == strings.TrimSuffix(row, olderSuffix) {
			return f
		}
	}
	panic("unknown row " + row)
}

// newScrapersSection returns the section that measures how much a flood of requests to the metrics
// listener slows down etcd's clients.
func newScrapersSection() *section {
	s := &section{
		name: "scrapers",
		description: "100 puts of 1 KiB per second to the leader, and as many through Parallax, while clients at " +
			"five addresses flood the metrics listener. A probe has 1 s, as the kubelet's does, and a scrape 10 s.",
		trials: &trialPlan{
			parallaxRuns: 3, otherRuns: 3, sharedKeys: getPutKeys, measure: (*trial).measureFlood,
			columns: []column{
				{figure: directPut, title: "median direct put, ms", summarize: formatMedian},
				{figure: proxiedPut, title: "median put through Parallax, ms", summarize: formatMedian},
				{figure: putRatio, title: "ratio", summarize: formatMedian},
				{figure: directPutP99, title: "p99 direct put, ms", summarize: formatMedian},
				{figure: putP99, title: "p99 put through Parallax, ms", summarize: formatMedian},
				{figure: proxyCPU, title: "proxy CPU, ms per second"},
				{figure: peakMemory, title: "peak memory, MiB"},
				{figure: probesServed, title: "`/readyz` served, %", summarize: formatRange},
				{figure: scrapesServed, title: "ordinary scrapes served, %", summarize: formatRange},
			},
		},
	}
	for _, f := range floods {
		s.proxies = append(s.proxies, proxyConfig{name: f.row, title: f.title})
		s.olderRows = append(s.olderRows, f.row)
	}
	return s
}

func formatMedian(values []float64) string { return fmt.Sprintf("%.2f", median(values)) }

// measureFlood compares the latency of direct and proxied puts during the row's flood. It also
// measures how many legitimate probes and scrapes get through.
func (t *trial) measureFlood(ctx context.Context) (figures, error) {
	metricsAddress := t.bench.nextListenAddress()
	metricsURL := "http://" + metricsAddress
	p, err := t.launchParallax(ctx, parallax.Options{
		Endpoints: []string{t.leader.ClientURL}, Flags: []string{"--listen-metrics-urls=" + metricsURL},
	})
	if err != nil {
		return nil, err
	}
	if err := waitForFirstScan(ctx, p); err != nil {
		return nil, err
	}

	proxyClient, err := cluster.Connect([]string{p.ClientURL}, nil)
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, proxyClient.Close)
	if _, err := proxyClient.Get(ctx, "/first"); err != nil {
		return nil, err
	}

	f := floodOfRow(t.row)
	clients := unlessQuick(t.bench, f.clients, min(f.clients, 5))
	scrapers, err := process.Start(process.Spec{
		Path: "/proc/self/exe", Stderr: os.Stderr,
		Args: []string{floodSubcommand, metricsAddress, strconv.Itoa(clients), f.row},
	})
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, scrapers.Kill)
	wait.Sleep(ctx, unlessQuick(t.bench, 2*time.Second, 0)) // lets the scrapers connect

	duration := unlessQuick(t.bench, 5*time.Second, 50*time.Millisecond)
	cpuBefore, cpuBeforeErr := process.CPU(p.PID())
	start := time.Now()
	direct := startAtRate(ctx, typicalPutsPerSecond, duration, load.Clients{t.leader.Client()}.Send(randomPutOp))
	proxied := startAtRate(ctx, typicalPutsPerSecond, duration, load.Clients{proxyClient}.Send(randomPutOp))
	probes := startPolling(ctx, metricsURL+"/readyz", time.Second)
	scrapes := startPolling(ctx, metricsURL+"/metrics", 10*time.Second)

	direct.Wait()
	proxied.Wait()
	seconds := time.Since(start).Seconds()
	cpuAfter, cpuAfterErr := process.CPU(p.PID())
	probes.Finish()
	scrapes.Finish()
	memory, memoryErr := process.ReadMemory(p.PID())
	if f.clients > 0 && !scrapers.Running() {
		return nil, fmt.Errorf("the scrapers have ended: %s", scrapers.State())
	}

	directMedian, proxiedMedian := milliseconds(direct.Latency(0.5)), milliseconds(proxied.Latency(0.5))
	return figures{
		directPut:     directMedian,
		proxiedPut:    proxiedMedian,
		putRatio:      proxiedMedian / directMedian,
		directPutP99:  milliseconds(direct.Latency(0.99)),
		putP99:        milliseconds(proxied.Latency(0.99)),
		peakMemory:    float64(memory.Peak) / (1 << 20),
		proxyCPU:      milliseconds(cpuAfter-cpuBefore) / seconds,
		probesServed:  percentServed(probes),
		scrapesServed: percentServed(scrapes),
	}, errors.Join(direct.Err(), proxied.Err(), cpuBeforeErr, cpuAfterErr, memoryErr)
}

// startPolling requests url about twice a second, each time on a new connection.
func startPolling(ctx context.Context, url string, timeout time.Duration) *load.Traffic {
	transport := &http.Transport{DisableKeepAlives: true}
	traffic := load.Start(ctx)
	traffic.Timeout = timeout
	traffic.Go(500*time.Millisecond, func(ctx context.Context, _ int) error {
		return getAndDiscard(ctx, transport, url)
	})
	return traffic
}

func percentServed(traffic *load.Traffic) float64 {
	served := traffic.Succeeded.Load()
	return 100 * float64(served) / float64(served+traffic.Failed.Load())
}

func getAndDiscard(ctx context.Context, transport *http.Transport, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err
	}
	// Setting Accept-Encoding explicitly turns off net/http's transparent decompression, so
	// Parallax pays for gzip but the client does not.
	req.Header.Set("Accept-Encoding", "gzip")
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode == http.StatusOK {
		return err
	}
	return errors.New(resp.Status)
}

// runFlood implements floodSubcommand. It runs until it is killed, or for trialTimeout.
func runFlood(address, numClients, row string) error {
	f := floodOfRow(row)
	n, err := strconv.Atoi(numClients)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), trialTimeout)
	defer cancel()
	var clients sync.WaitGroup
	for i := range n {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(2+i%5))}}
		clients.Go(func() {
			for ctx.Err() == nil {
				if conn, err := dialer.DialContext(ctx, "tcp", address); err == nil {
					f.send(ctx, conn)
				}
			}
		})
	}
	clients.Wait()
	return nil
}

// send repeats the flood's request on conn until Parallax closes conn or ctx ends.
func (f flood) send(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	for responses := bufio.NewReader(conn); ctx.Err() == nil; {
		if _, err := io.WriteString(conn, f.request); err != nil {
			return
		}
		resp, err := http.ReadResponse(responses, nil)
		if err != nil {
			return
		}
		_, err = io.Copy(io.Discard, resp.Body)
		if errors.Join(err, resp.Body.Close()) != nil || resp.Close {
			return
		}
	}
}
