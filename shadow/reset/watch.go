package reset

// This file describes the watch that a request creates.

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// A Watch describes a request to create a watch.
type Watch struct {
	Keys keyspan.Span
	// StartRevision is the revision from which the watch continues, or zero if it starts at the present.
	StartRevision int64
	// IsKubernetes is set if the watch continues from a revision and has the options of kube-apiserver's
	// watches. Some other clients use the same options.
	IsKubernetes bool
	// IsInRegistry is set if such a watch is also below kube-apiserver's default --etcd-prefix.
	IsInRegistry bool
	// IsCompressed is set if the request is compressed. The events then are too, so none is ever verified.
	IsCompressed bool
}

var (
	// compressedWatch stands for the watches of a compressed stream.
	compressedWatch = Watch{Keys: keyspan.All(), StartRevision: 1, IsCompressed: true}
	// anyWatch stands for a watch whose description there is no room for.
	anyWatch = Watch{Keys: keyspan.All(), StartRevision: 1, IsKubernetes: true, IsInRegistry: true}

	registry = keyspan.Of([]byte("/registry/"), []byte("/registry0"))
)

// watchOf describes a request on a Watch stream. ok is false if it is known not to create a watch.
func watchOf(r decode.Request) (w Watch, ok bool) {
	request, _ := r.Message.(*pb.WatchRequest)
	w.Keys, w.StartRevision, ok = r.Watch()
	w.IsKubernetes = w.StartRevision > 0 && looksLikeKubernetes(request.GetCreateRequest())
	w.IsInRegistry = w.IsKubernetes && registry.Covers(w.Keys)
	return w, ok
}

// looksLikeKubernetes reports whether kube-apiserver could have sent create. Its watches ask for previous
// values, except that from 1.38, those of its watch cache do not. Those still ask for progress
// notifications, and their prefix begins and ends with a slash, whatever --etcd-prefix is.
func looksLikeKubernetes(create *pb.WatchCreateRequest) bool {
	key, slash := create.GetKey(), []byte("/")
	isDirectory := len(create.GetRangeEnd()) > 0 && bytes.HasPrefix(key, slash) && bytes.HasSuffix(key, slash)
	return create.GetPrevKv() || (create.GetProgressNotify() && isDirectory)
}

// merge returns one Watch that stands for both w and other. It continues from the earlier revision.
func (w Watch) merge(other Watch) Watch {
	if w.StartRevision == 0 || (other.StartRevision > 0 && other.StartRevision < w.StartRevision) {
		w.StartRevision = other.StartRevision
	}
	return Watch{
		Keys: w.Keys.Union(other.Keys), StartRevision: w.StartRevision,
		IsKubernetes: w.IsKubernetes || other.IsKubernetes, IsInRegistry: w.IsInRegistry || other.IsInRegistry,
		IsCompressed: w.IsCompressed || other.IsCompressed,
	}
}
