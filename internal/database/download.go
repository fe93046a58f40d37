package database

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config/atomicfile"
)

// DefaultBytesPerSecond is the recommended rate of a [Download]. A lower one is not
// gentler: until the stream ends, the member cannot reuse pages or be defragmented.
const DefaultBytesPerSecond = 128 << 20

const (
	slowestBytesPerSecond = 4 << 20
	burstBytes            = 1 << 20
	minTimeout            = time.Minute
	stallTimeout          = 30 * time.Second
)

// These errors are worded to follow the name of a member and a colon.
var (
	ErrPermission = errors.New("a snapshot requires an etcd user with the root role")
	ErrTooSlow    = errors.New("its snapshot did not arrive in time; run Parallax closer to it, or raise --wait")
)

// A Download describes how to obtain a snapshot from a running member.
type Download struct {
	Member *cluster.Member
	// BytesPerSecond limits the rate. Zero means no limit.
	BytesPerSecond int64
	// Timeout is added to the time that the snapshot would take on a slow link.
	Timeout time.Duration
	// OnProgress, if not nil, receives the bytes so far and the expected size.
	OnProgress func(done, total int64)
}

// Read streams the snapshot into [Read]. It writes nothing to disk.
func (d Download) Read(ctx context.Context, pool *Pool) (db *DB, err error) {
	err = d.stream(ctx, func(r io.Reader) error {
		db, err = Read(r, pool)
		if err == nil && !db.HasChecksum {
			return ErrTruncated
		}
		return err
	})
	return db, err
}

// Copy writes the snapshot to file, and verifies its checksum. It requires twice as
// much free space as it needs, because etcd may be writing to the same disk.
func (d Download) Copy(ctx context.Context, file *os.File) error {
	var disk syscall.Statfs_t
	if err := syscall.Fstatfs(int(file.Fd()), &disk); err != nil {
		return fmt.Errorf("failed to determine the free disk space: %w", err)
	}
	if float64(disk.Bavail)*float64(disk.Bsize) < 2*float64(d.size()) {
		return fmt.Errorf("not enough disk space: %s needs %d MiB free, which is twice the size of the snapshot (%w)",
			filepath.Dir(file.Name()), 1+2*d.size()>>20, syscall.ENOSPC)
	}
	return d.stream(ctx, func(r io.Reader) error {
		hasChecksum, err := newInput(io.TeeReader(r, file)).finish()
		if err == nil && !hasChecksum {
			return ErrTruncated
		}
		return err
	})
}

// Save copies the snapshot to a file that only its owner can read. The file gets
// its name, and replaces any other, only when it is complete.
func (d Download) Save(ctx context.Context, path string) error {
	return atomicfile.Replace(path, func(file *os.File) error { return d.Copy(ctx, file) })
}

func (d Download) size() int64 { return d.Member.LastProbe().Status.GetDbSize() }

// stream passes the snapshot to read. The member enforces the deadline too, so it
// releases the snapshot even if this process is suspended or cut off.
func (d Download) stream(ctx context.Context, read func(io.Reader) error) error {
	limit := rate.Inf
	expectedRate := int64(slowestBytesPerSecond)
	if d.BytesPerSecond > 0 {
		limit = rate.Limit(d.BytesPerSecond)
		expectedRate = min(expectedRate, d.BytesPerSecond)
	}
	timeout := time.Duration(d.size()/expectedRate)*time.Second + max(d.Timeout, minTimeout)
	streamCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	r := &snapshotReader{Download: d, ctx: streamCtx, limiter: rate.NewLimiter(limit, burstBytes)}
	r.stallTimer = time.AfterFunc(max(d.Timeout, stallTimeout), cancel)
	defer r.stallTimer.Stop()

	var err error
	r.blobs, err = d.Member.Snapshot(streamCtx, grpc.ForceCodecV2(&blobCodec{CodecV2: encoding.GetCodecV2("proto")}))
	if err == nil {
		err = read(r)
	}
	switch s, isStatus := status.FromError(err); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, ErrTruncated) || errors.Is(err, ErrChecksum):
		return errors.New("its snapshot was not received intact")
	case !isStatus:
		return err
	case streamCtx.Err() != nil || s.Code() == codes.DeadlineExceeded:
		return ErrTooSlow
	case cluster.IsAuthError(err), isUnknownUser(s):
		return fmt.Errorf("%w; set --user to such a user", ErrPermission)
	default:
		return errors.New("its snapshot failed: " + s.Message())
	}
}

// isUnknownUser reports whether etcd has no user with the common name of the client
// certificate. Before 3.6, its Maintenance service does not convert that error.
func isUnknownUser(s *status.Status) bool {
	return s.Message() == rpctypes.ErrUserNotFound.Error() || s.Message() == "auth: user not found"
}

// A snapshotReader adapts a Snapshot stream to [io.Reader].
type snapshotReader struct {
	Download
	ctx        context.Context
	blobs      pb.Maintenance_SnapshotClient
	limiter    *rate.Limiter
	stallTimer *time.Timer
	unread     []byte
	received   int64
}

func (r *snapshotReader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 {
		resp, err := r.blobs.Recv()
		if err != nil {
			return 0, err
		}
		// etcd ignores an error from its disk, and then sends empty messages forever.
		r.unread = resp.GetBlob()
		if len(r.unread) == 0 {
			return 0, errors.New("it cannot read its database file")
		}
		if r.limiter.WaitN(r.ctx, min(len(r.unread), r.limiter.Burst())) != nil {
			return 0, ErrTooSlow
		}
		r.stallTimer.Reset(max(r.Timeout, stallTimeout))
		r.received += int64(len(r.unread))
		if r.OnProgress != nil {
			r.OnProgress(r.received, r.size())
		}
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// A blobCodec decodes the blob of each SnapshotResponse into the same buffer. The
// messages are just above 32 KiB, so gRPC's own codec would clear a buffer of its
// next size, 1 MiB, for each of them.
type blobCodec struct {
	encoding.CodecV2
	buffer []byte
}

func (c *blobCodec) Unmarshal(data mem.BufferSlice, message any) error {
	c.buffer = slices.Grow(c.buffer[:0], data.Len())[:data.Len()]
	data.CopyTo(c.buffer)
	var header []byte
	var remaining int64
	if resp, ok := message.(*pb.SnapshotResponse); !ok || !Decode(c.buffer, &header, &remaining, &resp.Blob) {
		return errors.New("the response is malformed")
	}
	return nil
}
