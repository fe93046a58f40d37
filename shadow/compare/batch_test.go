package compare

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestCompareBatch_RejectsMalformedResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		for name, damage := range map[string]func(*pb.TxnResponse){
			"missing result": func(txn *pb.TxnResponse) { txn.Responses = nil },
			"empty result":   func(txn *pb.TxnResponse) { txn.Responses[0].Response = nil },
			"wrong count":    func(txn *pb.TxnResponse) { txn.Responses[0].GetResponseRange().Count = 1 },
		} {
			f.cluster.Members[2].Update(func(m *etcdtest.Member) {
				m.MutateResponse = func(resp any) {
					if txn, ok := resp.(*pb.TxnResponse); ok {
						damage(txn)
					}
				}
			})
			results, err := f.CompareBatch(t.Context(), f.members, []Range{{Key: []byte("a"), Revision: 7}}, time.Now())
			require.NoError(t, err, name)
			assert.Equal(t, InvalidResponse.Reason(), results[0].Reason, name)
		}
	})
}

func TestCompareBatch_ReportsMismatchEvenIfBatchIsTooLargeForLastMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, hasMismatch := newCompareFixture(t), false
		f.OnMismatch = func() { hasMismatch = true }
		f.setRecords(0, newRecord("a", "x", 3))
		f.cluster.Members[2].Update(func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCRequestTooLarge })
		_, err := f.CompareBatch(t.Context(), f.members, []Range{{Key: []byte("a"), Revision: 7}}, time.Now())
		require.ErrorIs(t, err, ErrBatchTooLarge)
		assert.True(t, hasMismatch)
	})
}
