package shadow

import (
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// A watch event reveals a write that did not pass through the proxy, so its key
// is checked as well.
func TestDetector_ChecksKeyOfWatchEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const method = pb.Watch_Watch_FullMethodName
		f := newDetectorFixture(t)
		f.setRecordOnAll(defaultRecord())
		f.setRecord(2, recordWithDifferentValue())

		m := f.cluster.Members[1]
		resp := &pb.WatchResponse{Header: responseHeader(m, 10), Events: []*mvccpb.Event{{Kv: recordWithKey("a")}}}
		encoded := mustMarshal(resp)
		f.startCall(inspect.Call{Method: method}).ResponseData(encoded, len(encoded), true)
		f.waitForDivergence()
		f.checkOnlyDivergentKey("a")
	})
}
