// Package proxy implements a connection-level reverse proxy for etcd clients.
//
// Each client connection is paired with one connection to an etcd member, and bytes are relayed in
// both directions unmodified. The proxy may terminate TLS but does not terminate HTTP/2, so header
// compression, flow control, keepalives and size limits remain end to end. This also takes less CPU
// time than a gRPC server in front of a gRPC client. Requests are never retried: if a member fails,
// the close or reset is passed on to the client, which reconnects and is routed to the next
// reachable endpoint. See docs/design/guarantees.md for the invariants.
//
// # Vocabulary
//
//   - The routes ([endpoint.Routes]) say which endpoints to dial, and what to do with the open
//     connections to each. The caller probes the members and supplies them with [Proxy.SetRoutes]
//     (routes.go).
//   - An action ([endpoint.Action]) is what the routes prescribe for an endpoint's open
//     connections. In ascending order, Keep does nothing, Return moves new requests back to a
//     preferred member, Redirect moves them off a stalled member, CloseWhenIdle drains the
//     connections, and Close fences them.
//   - A fenced connection relays nothing more, and waits for its turn to be closed (fence.go).
//   - A tap ([tap.Tap]) finds the gRPC and JSON gateway calls in the relayed bytes, so that they can
//     be observed, held or ended. It never blocks and uses bounded memory. If it fails or panics, the
//     connection continues without it.
//   - A restart check is the caller's test that a member, which may just have restarted, has the same
//     revision and key count as a majority. The result arrives with the routes.
//   - A [Gate] can delay or withhold responses, as --wait-for-majority requires.
//   - To drain a connection is to make its client reconnect without failing the requests in flight.
//     The drainer waits at most seven seconds for those requests before it closes the connection.
//   - To abort a call is to end it on behalf of the member, with a status. The shadow does that to reset a watch.
//     It can also hold a request, and refuse it. See [inspect.Control].
//   - A connection is exempt from eviction once its client has presented a valid certificate or
//     received a response.
//   - A rejection is any connection that the proxy turns away, and is counted in a metric. A
//     [Refusal] reports rejections that the operator should know about, such as an untrusted
//     certificate, as opposed to a TCP health check.
//
// # Life of a connection
//
//  1. [Proxy.Serve] accepts the connection (serve.go). If a connection limit is reached, the oldest
//     evictable connection is closed to make room (eviction.go).
//  2. The proxy completes the TLS handshake, waits for the client's first bytes, and dials the
//     endpoints in order of priority (dial.go). Plaintext HTTP/1.1 requests must first pass a
//     filter that keeps web pages out (requestfilter.go).
//  3. Two goroutines relay the bytes (relay.go), through the connection's protocol (http1_conn.go,
//     http2_conn.go). copyToMember shows each chunk to the tap before
//     forwarding it, so a response is never observed before its request.
//  4. If the member's restart check is pending, copyToClient holds the member's first bytes for up to
//     [MaxRestartCheckWait] (restartcheck.go).
//  5. copyToClient shows each chunk to the tap, and then writes it to the client. With a Gate, the
//     write waits for up to [MaxHold] (gate.go).
//  6. Either side closes the connection, or [Proxy.RunDrainer] (drain.go) or [Proxy.Shutdown]
//     (shutdown.go) drains it. An HTTP/2 client is sent a GOAWAY, and an HTTP/1.1 connection is
//     closed together with a response. The protocol's tracker finds a safe moment
//     for both, and close.go defines the stages of closing.
//
// # Ending a call
//
// The proxy inserts bytes for only two purposes: a GOAWAY to drain a connection, and the end of a call. Every
// such call goes through one queue (abort.go): a watch that the shadow aborts, a request that it refuses
// (hold.go), and the watches and unanswered reads of a client that is waiting on a drained connection (drain.go).
// In HTTP/2, the client gets trailers, and both sides an RST_STREAM (http2_abort.go). In HTTP/1.1, the connection
// ends with a last message or response (http1_conn.go).
//
// Nothing inserted may split a frame or a message, so once relaying has started, only copyToClient writes to the
// client. Other goroutines record what they want inserted, and then interrupt copyToClient's read with
// wakeCopyToClient.
package proxy
