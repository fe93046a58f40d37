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
	"github.com/etcd-parallax/parallax/pkg/safefile"
)

// DefaultBytesPerSecond is the recommended rate limit for a [Download]. A lower rate is not easier
// on the member, which can't reuse free pages or be defragmented until the stream ends.
const DefaultBytesPerSecond = 128 << 20

const (
	// slowestBytesPerSecond is the link speed that the deadline allows for.
	slowestBytesPerSecond = 4 << 20
	// burstBytes is the burst size of the rate limiter.
	burstBytes = 1 << 20
	// minTimeout is the minimum time allowed on top of the expected transfer time. Even a small
	// snapshot can be slow to arrive on a busy host.
	minTimeout = time.Minute
	// stallTimeout is how long to wait for the next message, unless Download.Timeout is longer.
	stallTimeout = 30 * time.Second
)

// Errors from a [Download]. They are worded to follow the name of the member, as in "m1: its
// snapshot did not arrive in time".
var (
	ErrPermission = errors.New("a snapshot requires an etcd user with the root role")
	ErrTooSlow    = errors.New("its snapshot did not arrive in time; run Parallax closer to it, or raise --wait")
)

// A Download describes how to obtain a snapshot from a running member.
type Download struct {
	// Member is the member to download from. Its last probe supplies the expected size.
	Member *cluster.Member
	// BytesPerSecond limits the rate. Zero means no limit.
	BytesPerSecond int64
	// Timeout is the slack in the deadline, on top of the time that the transfer would take at 4
	// MiB/s, or at BytesPerSecond if that is lower. The slack is at least a minute. The download
	// also fails if nothing arrives for Timeout or 30 seconds, whichever is longer.
	Timeout time.Duration
	// OnProgress, if not nil, is called on the caller's goroutine with the bytes received so far
	// and the expected size. The size is an estimate, so done can exceed total.
	OnProgress func(done, total int64)
}

// Read streams the snapshot into [Read] without writing to disk. In addition to that function's
// errors, it can fail with [ErrPermission], [ErrTooSlow] or an RPC failure. A truncated stream or a
// bad checksum is reported as a failed transfer rather than as a [DamageError].
func (d Download) Read(ctx context.Context, pool *Pool) (db *DB, err error) {
	err = d.stream(ctx, func(r io.Reader) error {
		db, err = Read(r, pool)
		if err == nil && !db.HasChecksum {
			// etcd always sends a checksum, so the stream must have ended early.
			return ErrTruncated
		}
		return err
	})
	return db, err
}

// Copy writes the snapshot to file and verifies its checksum, but does not parse it. Because etcd
// may be writing to the same disk, Copy requires free space for twice the snapshot's size, and
// otherwise returns an error that wraps [syscall.ENOSPC].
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

// Save is like [Download.Copy], but atomically creates or replaces the file at path. Only the
// file's owner can read it.
func (d Download) Save(ctx context.Context, path string) error {
	return safefile.Replace(path, func(file *os.File) error { return d.Copy(ctx, file) })
}

// size returns the expected size of the snapshot in bytes, or zero if it is unknown.
func (d Download) size() int64 { return d.Member.LastProbe().Status.GetDbSize() }

// stream opens a rate-limited Snapshot stream, passes it to read, and translates any error into a
// message for the operator.
func (d Download) stream(ctx context.Context, read func(io.Reader) error) error {
	limit := rate.Inf
	expectedRate := int64(slowestBytesPerSecond)
	if d.BytesPerSecond > 0 {
		limit = rate.Limit(d.BytesPerSecond)
		expectedRate = min(expectedRate, d.BytesPerSecond)
	}

	// gRPC propagates the deadline, so the member releases the snapshot even if this process is
	// suspended or cut off.
	timeout := time.Duration(d.size()/expectedRate)*time.Second + max(d.Timeout, minTimeout)
	streamCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	// The deadline can be far away (35 minutes for 8 GiB), so detect a stalled stream separately.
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
		// etcd computes the checksum over whatever it sends, so these errors don't show that the
		// member's database is damaged. Don't wrap them, or callers would see a DamageError.
		return errors.New("its snapshot was not received intact")
	case !isStatus:
		return err
	case streamCtx.Err() != nil || s.Code() == codes.DeadlineExceeded:
		// The stall timer fired, or the deadline passed here or on the member.
		return ErrTooSlow
	case cluster.IsAuthError(err), isUnknownUser(s):
		return fmt.Errorf("%w; set --user to such a user", ErrPermission)
	default:
		return errors.New("its snapshot failed: " + s.Message())
	}
}

// isUnknownUser reports whether s means that no etcd user matches the client certificate's common
// name. There are two spellings, because before 3.6 the Maintenance service returns the auth
// package's error without converting it to the API error.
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
	// unread is the rest of the current blob. It points into the blobCodec's buffer, so it must be
	// drained before the next Recv.
	unread   []byte
	received int64
}

func (r *snapshotReader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 {
		resp, err := r.blobs.Recv()
		if err != nil {
			return 0, err
		}

		// If etcd fails to read its database file, it ignores the error and sends empty messages
		// forever.
		r.unread = resp.GetBlob()
		if len(r.unread) == 0 {
			return 0, errors.New("it cannot read its database file")
		}

		// WaitN rejects a count above the burst size. With the count capped, it fails only if the
		// context is done or the wait would run past the deadline.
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

// A blobCodec is a gRPC codec that reuses one buffer for every SnapshotResponse in a stream. The
// messages are slightly over 32 KiB, and the next size in gRPC's buffer pool is 1 MiB, so the
// default codec would zero 1 MiB per message.
type blobCodec struct {
	encoding.CodecV2
	buffer []byte
}

// Unmarshal sets only the Blob field of message. The blob is valid until the next call.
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
