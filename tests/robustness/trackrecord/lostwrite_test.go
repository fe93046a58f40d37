package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// unsavedPutTimeout is how long a client waits for a put that the member cannot
// save. A member that has the fix never responds.
const unsavedPutTimeout = time.Second

// attempt14370 kills a single member after it has acknowledged a put, but before
// the put is in its WAL. An affected member applies and acknowledges an entry
// concurrently with saving it.
//
// That interval is too short for a signal. Therefore, the WAL write is made to
// fail, and the member is kept from exiting by blocking its fatal log message.
// The attempt fails if the member logs anything else before it responds.
func attempt14370(ctx context.Context, t *trial) (string, error) {
	const key = "/14370"
	m := t.Cluster.Members[0]
	logPipe, err := restartWithLogPipe(ctx, m, filepath.Join(t.test.TempDir(), "log-pipe"))
	if err != nil {
		return "", err
	}
	defer func() { _ = unix.Close(logPipe) }()
	if _, err := t.writeAndWaitUntilRecorded(ctx, key); err != nil {
		return "", err
	}

	// Hash commits the earlier writes to the database. If that commit failed
	// too, it would block the put.
	if _, err := pb.NewMaintenanceClient(m.Client().ActiveConnection()).Hash(ctx, &pb.HashRequest{}); err != nil {
		return "", err
	}
	if err := fillPipe(logPipe); err != nil {
		return "", err
	}
	// With a file size limit of zero, every write to a regular file fails.
	if err := unix.Prlimit(m.PID(), unix.RLIMIT_FSIZE, &unix.Rlimit{}, nil); err != nil {
		return "", err
	}
	putCtx, cancel := context.WithTimeout(ctx, unsavedPutTimeout)
	defer cancel()
	acknowledged, putErr := t.putRepeatedly(putCtx, key, 1)
	if err := killAndRestartAll(ctx, t.Cluster); err != nil || putErr != nil {
		return "", err
	}
	return describeLostWrites(ctx, t.Cluster, acknowledged)
}

// restartWithLogPipe restarts m with its log redirected to a new named pipe at
// path. It returns a non-blocking file descriptor for the pipe, which the caller
// must close. The redirection ends with the next restart.
func restartWithLogPipe(ctx context.Context, m *cluster.Member, path string) (fd int, err error) {
	if err := errors.Join(m.Stop(), unix.Mkfifo(path, 0o600)); err != nil {
		return 0, err
	}
	defer func() { _ = os.Remove(path) }() // the trial removes the directory in any case
	fd, err = unix.Open(path, unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}

	// With the default logger of etcd 3.4, one blocked message blocks every
	// request, because even a check of the log level takes a global lock.
	logFlags := []string{"--logger=zap", "--log-outputs=stderr"}
	m.Command = func(etcdPath string, flags []string) ([]string, error) {
		return slices.Concat([]string{"/bin/sh", "-c", `exec "$@" 2>"$0"`, path, etcdPath}, flags, logFlags), nil
	}
	err = m.Start(ctx)
	m.Command = nil
	if err != nil {
		return 0, errors.Join(err, unix.Close(fd))
	}
	return fd, nil
}

// fillPipe writes to a non-blocking pipe until it accepts no further byte.
func fillPipe(fd int) error {
	for {
		_, err := unix.Write(fd, []byte{'\n'})
		if errors.Is(err, unix.EAGAIN) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("fill the log pipe: %w", err)
		}
	}
}
