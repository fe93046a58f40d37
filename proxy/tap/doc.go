// Package tap passively decodes gRPC calls from the plaintext bytes of a client connection.
//
// A [Tap] is fed the bytes that travel in each direction of one connection. It parses the HTTP/2
// frames, HPACK header blocks and gRPC messages in them, and shows the messages to an inspector
// without copying or decoding them. The package does no I/O or logging, starts no goroutines, and reads the
// time only through [Config.Clock].
//
// It also finds the calls of etcd's JSON gateway (gateway.go), in HTTP/2 or in HTTP/1.1 (http1.go).
//
// A tap understands only the subset of HTTP/2 and gRPC that etcd clients and members use. If the
// connection can no longer be parsed, the tap fails and ignores all further input; see
// [Tap.Failed]. The tap never touches the connection itself. See "Fault isolation" in
// docs/design/guarantees.md.
//
// # Terms
//
//   - A call is one RPC, unary or streaming. It occupies one HTTP/2 stream.
//   - A header block is the HPACK data in a HEADERS frame and its CONTINUATION frames. The block
//     that ends a response holds the trailers, which include the gRPC status.
//   - A message is one length-prefixed request or response. Messages, DATA frames and the chunks
//     passed to [Tap.Feed] have unrelated boundaries, so each parser can pause at any byte.
//   - An inspection is the delivery of one call's messages to an [inspect.Inspector]. It can end
//     before the call does.
//
// # The path of a Range call
//
//  1. The proxy passes the client's bytes to Feed (tap.go) before it forwards them. The frameParser
//     for that direction (frame.go) splits them into frames.
//  2. The headerDecoder (header.go) finds the method in the request headers. startCall (stream.go)
//     creates a stream, and asks [Config.Inspect] for an inspector.
//  3. As DATA frames arrive, onData (inspect.go) strips the message prefix and passes the
//     body to RequestData, piece by piece.
//  4. The member's bytes take the same path through the other frameParser, and reach ResponseData.
//  5. The trailers end the call. endCall passes the status to End, and recycles the stream.
//
// The proxy also queries the tap (queries.go). The open Watch and LeaseKeepAlive streams, and the
// latest progress request, determine how it moves a client to another member. To end a watch or a
// read, it asks whether it is safe to insert trailers.
package tap
