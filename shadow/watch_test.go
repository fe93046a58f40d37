package shadow

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/shadow/sampler"
)

// A watch event reveals a write that did not pass through the proxy, so its key
// is checked as well.
func TestDetector_ChecksKeyOfWatchEvent(t *testing.T) {
	const method = pb.Watch_Watch_FullMethodName
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	f.setRecord(2, recordWithDifferentValue())
	if f.Sampler().RequestCaptureLimit(method) == 0 ||
		f.Sampler().ResponseCaptureLimit(method, nil) == 0 || !f.Sampler().NewWatchFilter()() {
		t.Fatal("watch events are not captured")
	}

	m := f.cluster.Members[1]
	resp := &pb.WatchResponse{Header: responseHeader(m, 10), Events: []*mvccpb.Event{{Kv: recordWithKey("a")}}}
	f.Sampler().Observe(sampler.Call{
		Method: method, Responses: [][]byte{mustMarshal(resp)}, Code: -1,
	})
	f.waitForDivergence()
	f.checkOnlyDivergentKey("a")
}
