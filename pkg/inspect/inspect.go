// Package inspect defines how the proxy shows client calls to the shadow, and what it learns in return.
// Neither of them imports the other.
package inspect

import (
	"time"

	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A Conn describes a client connection.
type Conn struct {
	// Endpoint is where the connection is relayed to.
	Endpoint endpoint.Endpoint
	Client   Client
	IsHTTP1  bool
	Control  Control
}

// A Client identifies the program at the other end of a connection.
type Client struct {
	// Address is an IP address without a port, or "unix".
	Address string
	// CommonName is the subject common name of the client's certificate, or empty if there is no
	// certificate. It may contain arbitrary bytes, so escape it before displaying it.
	CommonName string
}

// A Handler is the shadow's side of one client connection. Its methods must not block.
type Handler interface {
	// OnRequest is called for the headers of every request, whether or not it is a call.
	OnRequest(Request)
	// StartCall is a [StartFunc].
	StartCall(Call) Inspector
	// EndUndecodedCall is called at the end of a call whose [Inspector] was interrupted without a code.
	EndUndecodedCall(id uint32, code int)
	// OnUndecodable is called if the connection goes on without inspection, as after an upgrade to a WebSocket.
	// No call can be aborted after that.
	OnUndecodable()
	// Close is called last.
	Close()
}

// A Request holds headers as the client has sent them, so escape them before displaying them.
type Request struct {
	// Path is the method of a gRPC call, or else the target of the request.
	Path, UserAgent string
	// IsUpgrade is set if the client asks to leave HTTP/1.1, as it does for a WebSocket.
	IsUpgrade bool
}

// A Call describes a call whose request headers have just arrived.
type Call struct {
	// ID identifies the call on its connection.
	ID uint32
	// Method is the full gRPC method name, such as "/etcdserverpb.KV/Range".
	Method string
	// IsJSON is set if the client calls Method through etcd's JSON gateway. The [Inspector] then receives the
	// bytes of the HTTP bodies, without message boundaries: size is always zero, and isLast is false.
	IsJSON bool
	// Timeout is how long the client will wait, or zero if it has not said so.
	Timeout time.Duration
	// Token is the auth token that the client has sent to etcd, if any. It must not be logged.
	Token string
}

// A StartFunc returns the Inspector for a new call, or nil to ignore the call. It is called before the
// member receives the request headers, and must limit the memory of the Inspectors that it returns.
//
// The StartFunc and the Inspectors of one connection are never called concurrently. They run on the
// goroutines that relay client traffic, so they must not block.
type StartFunc func(Call) Inspector

// An Inspector receives the messages of one call.
type Inspector interface {
	// RequestData receives the next part of the body of a request message, before the member does. size
	// is the length of the entire body, and isLast is true for its last part. data is valid only during
	// the call, must not be modified, and is empty only if size is zero.
	RequestData(data []byte, size int, isLast bool)

	// ResponseData is like RequestData for response messages, and receives them before the client does.
	ResponseData(data []byte, size int, isLast bool)

	// End is called exactly once. No method is called after it.
	//
	// code is the gRPC status code. It is Canceled (1) if the stream was reset or refused by a GOAWAY, or
	// if the connection closed. It is [NoCode] if the member sent no status, or if the inspection ends
	// while the call is still in progress.
	//
	// wasInterrupted is true if the connection can no longer be parsed, if a message was compressed or
	// 2 GiB or larger, or if the call ended in the middle of a message.
	End(code int, wasInterrupted bool)
}

// A JSONStream is the [Inspector] of a gateway call.
type JSONStream interface {
	// Position reports whether a response has been read, and whether another could begin here.
	Position() (hasResponse, isBetweenMessages bool)
}

// NoCode stands for a gRPC status that is not known.
const NoCode = -1

// A Control is all that the shadow can do to the calls of a connection. Its methods do not block, and do not call
// back.
type Control interface {
	// Hold keeps the request that has just ended from the member for a short time, until verdict yields the
	// error that the client gets instead, or is closed. verdict must be buffered. Only the RequestData method of
	// the call's [Inspector] may call Hold.
	Hold(id uint32, verdict <-chan Status)

	// Abort ends a watch as soon as the protocol allows it, and cancels it on the member. Any goroutine may call it.
	Abort(id uint32, e Ending)
}

// A Status is a gRPC error that a client gets from the proxy.
type Status struct {
	Code codes.Code
	// Message must be printable ASCII without a percent sign.
	Message string
}

// An Ending says how and when a call is aborted.
type Ending struct {
	Status
	// At is the earliest time to do so.
	At time.Time
	// LastMessage is used instead of Status over HTTP/1.1, which has no trailers. It returns the message with
	// which the response ends. It is called like the ResponseData method of the call's [Inspector], after at
	// least one response.
	LastMessage func() []byte
}
