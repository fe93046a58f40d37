package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// restrictedUser may read only the keys under permittedPrefix. It exists
	// only if authentication is enabled.
	restrictedUser     = "watcher"
	restrictedPassword = "watcher-password"
	permittedPrefix    = "/registry/"

	// A member fragments a watch response that exceeds its request size limit
	// by 512 KiB. With the limit below, that is the case for the deletion of all
	// large values if the watch requests their previous values.
	maxRequestBytesFlag = "--max-request-bytes=131072"
	largeValuePrefix    = permittedPrefix + "large/"
	largeValueSize      = 64 << 10
	numLargeValues      = 12
)

// enableAuth creates the restricted user and enables authentication.
func (e *chaosEnv) enableAuth(ctx context.Context) error {
	c := e.Cluster.Client()
	_, userErr := c.UserAdd(ctx, restrictedUser, restrictedPassword)
	_, roleErr := c.RoleAdd(ctx, restrictedUser)
	_, permissionErr := c.RoleGrantPermission(ctx, restrictedUser,
		permittedPrefix, clientv3.GetPrefixRangeEnd(permittedPrefix), clientv3.PermissionType(clientv3.PermRead))
	_, grantErr := c.UserGrantRole(ctx, restrictedUser, restrictedUser)
	if err := errors.Join(userErr, roleErr, permissionErr, grantErr); err != nil {
		return err
	}
	return e.Cluster.EnableAuth(ctx)
}

// startGuaranteeClients starts the background clients whose responses Parallax
// checks against etcd's API guarantees, and the writes that they need.
func (e *chaosEnv) startGuaranteeClients() {
	writer, reader := e.connectToParallax(), e.connectToParallax()
	e.traffic.Go(200*time.Millisecond, func(ctx context.Context, n int) error {
		return e.writeLargeValue(ctx, writer, n)
	})
	rng := rand.New(rand.NewPCG(e.seed, numTrafficClients+numWatchClients))
	e.traffic.Go(30*time.Millisecond, func(ctx context.Context, _ int) error {
		return readAfterWrite(ctx, writer, reader, rng)
	})
	e.startWatchClients()
}

// writeLargeValue performs step n of a cycle that writes the large values one
// by one, and then deletes them in a single revision.
func (e *chaosEnv) writeLargeValue(ctx context.Context, c *clientv3.Client, n int) (err error) {
	switch i := n % (numLargeValues + 1); {
	case i == numLargeValues:
		_, err = c.Delete(ctx, largeValuePrefix, clientv3.WithPrefix())
	case e.writesLargeValues.Load():
		_, err = c.Put(ctx, fmt.Sprint(largeValuePrefix, i), strings.Repeat("v", largeValueSize))
	}
	return err
}

// readAfterWrite changes several keys in one revision, and immediately reads
// them on another connection, which may lead to another member.
func readAfterWrite(ctx context.Context, writer, reader *clientv3.Client, rng *rand.Rand) error {
	const prefix = permittedPrefix + "transactions/"
	n := rng.IntN(10)
	written, err := writer.Txn(ctx).Then(
		clientv3.OpPut(fmt.Sprint(prefix, n), "v"),
		clientv3.OpDelete(fmt.Sprint(prefix, n+1)),
		clientv3.OpPut(fmt.Sprint(prefix, n+2), "v"),
	).Commit()
	if err != nil {
		return err
	}

	req := &pb.RangeRequest{
		Key:          []byte(prefix),
		RangeEnd:     []byte(clientv3.GetPrefixRangeEnd(prefix)),
		Revision:     pick(rng, 0, 0, written.Header.Revision, written.Header.Revision-5),
		Limit:        rng.Int64N(3),
		Serializable: rng.IntN(4) == 0,
		CountOnly:    rng.IntN(4) == 0,
		KeysOnly:     rng.IntN(4) == 0,
	}
	kv := pb.NewKVClient(reader.ActiveConnection())
	if rng.IntN(4) > 0 {
		_, err = kv.Range(ctx, req)
		return err
	}

	// Members before etcd 3.7 reject this request.
	stream, err := kv.RangeStream(ctx, req)
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// checkViolations returns an error if Parallax has reported a violation that is
// neither an early progress notification nor caused by a restore.
func (r *report) checkViolations() error {
	err := parallax.CheckNoViolations(r.metrics, parallax.Durability)
	if n := countDurabilityViolations(r.metrics) - r.numReportedRollbacks(); n > 0 {
		err = errors.Join(err, fmt.Errorf("parallax reported %d durability violations without a restore", n))
	}
	if err != nil {
		return fmt.Errorf("%w\nviolation events:\n%s", err, strings.Join(r.violationEvents, "\n"))
	}
	return nil
}
