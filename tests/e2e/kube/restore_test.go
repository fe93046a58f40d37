package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/command"
)

// testRestore restores all members from a snapshot, as described in "Restore
// the cluster from a snapshot" in the runbook, while Parallax keeps running.
// The API server of plane, which must be behind Parallax, then has to serve the
// data of the snapshot and accept writes.
//
// It returns a summary for the report.
func testRestore(ctx context.Context, plane *controlPlane, etcd *cluster.Cluster) (summary string, err error) {
	const collectionPath = "/api/v1/namespaces/" + churnNamespace + "/configmaps"
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	create := func(name string) error {
		configMap := object{"metadata": object{"name": name}}
		_, err := plane.sendWithRetry(ctx, http.MethodPost, collectionPath, configMap, nil, http.StatusConflict)
		return err
	}

	snapshotPath := filepath.Join(plane.dir, "snapshot.db")
	err = errors.Join(
		create("before-snapshot"),
		etcd.WaitApplied(ctx),
		etcd.Members[0].SaveSnapshot(ctx, snapshotPath),
		create("after-snapshot"),
	)
	if err != nil {
		return "", err
	}

	command.Logf("stopping kube-apiserver and restoring all members")
	if err := plane.close(); err != nil {
		return "", err
	}
	status, err := etcd.Members[0].Status(ctx)
	if err != nil {
		return "", err
	}
	flags := cluster.RunbookRestoreFlags(status.Header.Revision)
	if err := etcd.RestoreSnapshot(ctx, snapshotPath, flags...); err != nil {
		return "", err
	}

	restoredAt := time.Now()
	if err := plane.startAPIServer(ctx); err != nil {
		return "", err
	}
	if err := create("after-restore"); err != nil {
		return "", err
	}
	took := time.Since(restoredAt)
	command.Logf("kube-apiserver accepts writes again")

	for name, want := range map[string]int{
		"before-snapshot": http.StatusOK,
		"after-snapshot":  http.StatusNotFound,
		"after-restore":   http.StatusOK,
	} {
		got, err := plane.sendWithRetry(ctx, http.MethodGet, collectionPath+"/"+name, nil, nil, http.StatusNotFound)
		if err != nil {
			return "", err
		}
		if got != want {
			return "", fmt.Errorf("GET of ConfigMap %s returned status %d after the restore, want %d", name, got, want)
		}
	}
	return fmt.Sprintf("\nAll members were then restored from a snapshot while Parallax kept running. "+
		"kube-apiserver was started as soon as they had a leader, and accepted a write %.1f s later.\n",
		took.Seconds()), nil
}
