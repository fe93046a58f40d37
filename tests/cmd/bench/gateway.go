package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// These suffixes name the figures of each call in the gateway section, which are in µs.
const (
	medianLatency = "-latency"
	cpuPerRequest = "-proxy-cpu"
)

// A gatewayCall is one kind of request to etcd's JSON gateway.
type gatewayCall struct {
	name string
	send func(*gatewayClient, context.Context) error
}

var gatewayCalls = []gatewayCall{
	{"put", (*gatewayClient).put},
	{"txn", (*gatewayClient).update},
	{"get", (*gatewayClient).get},
	{"list", (*gatewayClient).list},
	{"list over gRPC", (*gatewayClient).listOverGRPC},
}

// newGatewaySection returns the section that measures the cost of calls to the JSON gateway.
func newGatewaySection() *section {
	var columns []column
	for _, call := range gatewayCalls {
		columns = append(columns,
			column{figure: call.name + medianLatency, title: call.name + ": median, µs"},
			column{figure: call.name + cpuPerRequest, title: "proxy CPU, µs"})
	}
	return &section{
		name: "gateway",
		description: fmt.Sprintf("One client of one member calls the JSON gateway without pauses, on one HTTP/1.1 "+
			"connection without TLS. Values have 1 KiB. A txn is a conditional update, and a list has %d keys. The "+
			"keys that are read do not change. CPU is per request.", pollListKeys),
		proxies:  []proxyConfig{directRow, noWaitRow, parallaxRow},
		baseline: directName,
		trials: &trialPlan{
			sharedKeys: polledKeys, measure: (*trial).measureGateway, columns: append(columns, protectedColumn),
		},
	}
}

func (t *trial) measureGateway(ctx context.Context) (figures, error) {
	r, err := t.startProxies(ctx, t.cluster.Endpoints()[:1], 1)
	if err != nil {
		return nil, err
	}
	grpcClients, err := t.connectTo(ctx, r, 1)
	if err != nil {
		return nil, err
	}
	client := &gatewayClient{url: r.urls[0], http: &http.Client{Transport: &http.Transport{}}, grpc: grpcClients[0]}
	defer client.http.CloseIdleConnections()

	warmUp := t.warmUpTime(r) / time.Duration(len(gatewayCalls))
	for _, call := range gatewayCalls {
		if _, err := client.repeat(ctx, call, warmUp); err != nil {
			return nil, err
		}
	}

	result := make(figures)
	duration := t.bench.measured(0.5)
	before, beforeErr := r.readCounters(ctx)
	waitForProfile := t.startProfile(ctx, duration*time.Duration(len(gatewayCalls)))
	var requests int64
	for _, call := range gatewayCalls {
		cpuBefore, cpuBeforeErr := process.CPU(r.pids...)
		latencies, sendErr := client.repeat(ctx, call, duration)
		cpuAfter, cpuAfterErr := process.CPU(r.pids...)
		if err := errors.Join(cpuBeforeErr, sendErr, cpuAfterErr); err != nil {
			return nil, errors.Join(err, waitForProfile())
		}
		requests += int64(len(latencies))
		result[call.name+medianLatency] = median(latencies)
		if len(r.pids) > 0 {
			result[call.name+cpuPerRequest] = float64((cpuAfter - cpuBefore).Microseconds()) / float64(len(latencies))
		}
	}
	after, afterErr := r.readCounters(ctx)
	if t.majorityProxy != nil {
		result[protectedShare] = after.percentProtectedSince(before, requests)
	}
	return result, errors.Join(beforeErr, afterErr, waitForProfile())
}

// A gatewayClient sends one request at a time to the JSON gateway.
type gatewayClient struct {
	url      string
	http     *http.Client
	grpc     *clientv3.Client // for comparison
	revision int64            // of the client's last write, all of which go to gatewayKey
}

const gatewayKey = "/bench/gateway"

// An object is a JSON object. A []byte in it is encoded in base64, as the gateway requires.
type object map[string]any

// repeat sends call at least once, and until d has passed. It returns the latencies in µs.
func (c *gatewayClient) repeat(ctx context.Context, call gatewayCall, d time.Duration) (latencies []float64, _ error) {
	for end := time.Now().Add(d); len(latencies) == 0 || time.Now().Before(end); {
		start := time.Now()
		if err := call.send(c, ctx); err != nil {
			return nil, fmt.Errorf("%s: %w", call.name, err)
		}
		latencies = append(latencies, float64(time.Since(start).Microseconds()))
	}
	return latencies, nil
}

func (c *gatewayClient) nextPut() object {
	return object{"key": []byte(gatewayKey), "value": []byte(polledKeys.Value(int(c.revision)))}
}

func (c *gatewayClient) put(ctx context.Context) error {
	_, err := c.write(ctx, "put", c.nextPut())
	return err
}

func (c *gatewayClient) update(ctx context.Context) error {
	succeeded, err := c.write(ctx, "txn", object{
		"compare": []object{{"key": []byte(gatewayKey), "target": "MOD", "mod_revision": c.revision}},
		"success": []object{{"request_put": c.nextPut()}},
	})
	if err == nil && !succeeded {
		return errors.New("the comparison failed, although there is no other writer")
	}
	return err
}

func (c *gatewayClient) get(ctx context.Context) error {
	return c.read(ctx, object{"key": []byte(polledKeys.Key(0))})
}

func (c *gatewayClient) list(ctx context.Context) error {
	return c.read(ctx, object{"key": []byte(polledKeys.Key(0)), "range_end": []byte(polledKeys.Key(pollListKeys))})
}

func (c *gatewayClient) listOverGRPC(ctx context.Context) error {
	_, err := c.grpc.Do(ctx, polledKeys.ListOp(0, pollListKeys))
	return err
}

func (c *gatewayClient) write(ctx context.Context, method string, request object) (succeeded bool, _ error) {
	body, err := c.post(ctx, method, request)
	if err != nil {
		return false, err
	}
	var resp struct {
		Header struct {
			Revision int64 `json:"revision,string"`
		} `json:"header"`
		Succeeded bool `json:"succeeded"`
	}
	err = json.Unmarshal(body, &resp)
	c.revision = resp.Header.Revision
	return resp.Succeeded, err
}

// read does not decode the response, because the time for that would hide part of the proxy's delay.
func (c *gatewayClient) read(ctx context.Context, request object) error {
	body, err := c.post(ctx, "range", request)
	if err == nil && !bytes.Contains(body, []byte(`"kvs"`)) {
		return errors.New("a read returned no keys")
	}
	return err
}

func (c *gatewayClient) post(ctx context.Context, method string, request object) ([]byte, error) {
	encoded, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/v3/kv/"+method, bytes.NewReader(encoded))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", resp.Status, body)
	}
	return body, err
}
