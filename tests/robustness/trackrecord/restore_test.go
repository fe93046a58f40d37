package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// clusterTokenFlag is passed both to etcd and to the restore, so that the members keep
// their IDs. Otherwise, the restore would also trigger etcd issue 13196.
const clusterTokenFlag = "--initial-cluster-token=track-record"

// reproduce13514 reproduces etcd issue 13514. etcd 3.5.0 does not save its consistent
// index while the raft term is lower than the one in its database. A restore with
// etcdctl 3.4 resets only the former, so a member that restarts repeats all later writes.
func reproduce13514(ctx context.Context, t *trial) error {
	const oldTerm = 20
	if err := raiseTerm(ctx, t.Cluster, oldTerm); err != nil {
		return err
	}
	if err := restoreWithEtcdctl34(ctx, t); err != nil {
		return err
	}
	if _, err := t.Cluster.Put(ctx, "/repeated", "v"); err != nil {
		return err
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}
	if err := t.restartAndVerify(ctx, t.chosenMember()); err != nil || t.isControl {
		return err
	}
	// The trial goes on to restart a healthy member, which must not diverge as well.
	return raiseTerm(ctx, t.Cluster, 2*oldTerm)
}

// raiseTerm moves the leader until all members have applied a write in at least the given term.
func raiseTerm(ctx context.Context, c *cluster.Cluster, term uint64) error {
	return wait.Until(ctx, fmt.Sprint("term ", term), func() error {
		leader, err := c.Leader(ctx)
		if err != nil {
			return err
		}
		status, err := leader.Status(ctx)
		if err != nil {
			return err
		}
		if status.RaftTerm < term {
			err := c.MoveLeader(ctx, c.OtherMembers(leader)[0])
			return errors.Join(fmt.Errorf("the term was %d", status.RaftTerm), err)
		}
		_, err = c.Put(ctx, "/term", "v")
		return errors.Join(err, c.WaitApplied(ctx))
	})
}

// restoreWithEtcdctl34 restores all members from a new snapshot, and starts them.
func restoreWithEtcdctl34(ctx context.Context, t *trial) error {
	etcdctl, err := binary.Etcdctl34(ctx)
	if err != nil {
		return err
	}
	snapshot := filepath.Join(t.test.TempDir(), "snapshot.db")
	if err := t.Cluster.Members[0].SaveSnapshot(ctx, snapshot); err != nil {
		return err
	}
	var peers []string
	for _, m := range t.Cluster.Members {
		peers = append(peers, m.Name+"="+m.PeerURL)
	}
	for _, m := range t.Cluster.Members {
		if err := errors.Join(m.Kill(), os.RemoveAll(m.DataDir)); err != nil {
			return err
		}
		out, err := exec.CommandContext(ctx, etcdctl, "snapshot", "restore", snapshot, clusterTokenFlag,
			"--name="+m.Name, "--data-dir="+m.DataDir, "--initial-advertise-peer-urls="+m.PeerURL,
			"--initial-cluster="+strings.Join(peers, ",")).CombinedOutput()
		if err != nil {
			return fmt.Errorf("restore %s: %w: %s", m.Name, err, out)
		}
	}
	return t.Cluster.StartAll(ctx)
}
