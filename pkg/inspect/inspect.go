// Package inspect defines how the proxy shows client calls to the shadow, and what it learns in return.
// Neither of them imports the other.
package inspect

import (
	"time"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// A Call describes a call whose request headers have just arrived.
type Call struct {
	// Method is the full gRPC method name, such as "/etcdserverpb.KV/Range".
	Method string
	// IsJSON is set if the client calls Method through etcd's JSON gateway. The [Inspector] then receives the
	// bytes of the HTTP bodies, without message boundaries: size is always zero, and isLast is false.
	IsJSON bool
	// Timeout is how long the client will wait, or zero if it has not said so.
	Timeout time.Duration
	// Token is the auth token that the client has sent to etcd, if any. It must not be logged.
	Token string
	// Observer may be used only from within the methods of the call's [Inspector]. It may be nil.
	Observer Observer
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

	// ResponseData is like RequestData for response messages. Unless the connection has a gate, the client
	// may already have received these bytes, and may even have reacted to them.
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
	// Position returns the highest revision in the responses so far, and whether another response could
	// begin here.
	Position() (revision int64, isBetweenMessages bool)
}

// NoCode stands for a gRPC status that is not known.
const NoCode = -1

// An Observer is the proxy's side of a call. It learns which keys the call reads and watches, which it needs
// to reset watches. It must be told before the member has the whole request.
type Observer interface {
	// WantsReads reports whether the read that is starting should be passed to OnRead.
	WantsReads() bool
	OnRead(Read)
	OnWatch(Watch)

	// Hold keeps the request that has just ended from the member for a short time, until verdict yields a
	// refusal or is closed. verdict must be buffered.
	Hold(verdict <-chan Refusal)
}

// A Refusal is the gRPC error that a client gets for a request that is not forwarded.
type Refusal struct {
	Code int
	// Message must be printable ASCII without a percent sign.
	Message string
}

// A Read describes a Range or RangeStream request that asks for more than a count.
type Read struct {
	Keys keyspan.Span
	// IsPeek is set if the request asks only for keys, or for only one record of a range.
	IsPeek bool
}

// A Watch describes a request to create a watch.
type Watch struct {
	Keys keyspan.Span
	// StartRevision is the revision from which the watch continues, or zero if it starts at the present.
	StartRevision int64
	// IsKubernetes is set if the watch continues from a revision and has the options of kube-apiserver's
	// watches. Some other clients use the same options.
	IsKubernetes bool
	// IsCompressed is set if the request is compressed. The events then are too, so none is ever verified.
	IsCompressed bool
}

// UnknownWatch stands for a request that cannot be read, and so might create any watch.
func UnknownWatch() Watch { return Watch{Keys: keyspan.All(), StartRevision: 1} }

// Merge returns one Watch that stands for both w and other. It continues from the earlier revision.
func (w Watch) Merge(other Watch) Watch {
	if w.StartRevision == 0 || (other.StartRevision > 0 && other.StartRevision < w.StartRevision) {
		w.StartRevision = other.StartRevision
	}
	return Watch{
		Keys: w.Keys.Union(other.Keys), StartRevision: w.StartRevision,
		IsKubernetes: w.IsKubernetes || other.IsKubernetes, IsCompressed: w.IsCompressed || other.IsCompressed,
	}
}
