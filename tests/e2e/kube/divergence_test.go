package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/command"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
)

const (
	// The Node that testMissingNode deletes from one member, and its etcd key.
	missingNodeName = "worker-3"
	missingNodeKey  = "/registry/minions/" + missingNodeName

	// detectionTimeout is how long Parallax may take to report the missing key.
	detectionTimeout = time.Minute
)

// testMissingNode deletes a Node from the database of one member. Whether the
// Node exists then depends on which member an API server is connected to, yet
// all health checks pass. Parallax must report the key and that member.
//
// It returns a summary for the report.
func testMissingNode(
	ctx context.Context, plane *controlPlane, etcd *cluster.Cluster, proxy *parallaxProxy,
) (summary string, err error) {
	healthy, divergent := etcd.Members[0], etcd.Members[1]
	if err := divergent.Stop(); err != nil {
		return "", err
	}
	if err := errors.Join(fault.DeleteKey(divergent.DBPath(), missingNodeKey), divergent.Start(ctx)); err != nil {
		return "", err
	}

	// No client accesses the key, so only the background scan
	// can find it. Restart Parallax, because it starts a scan on startup.
	restartedAt := time.Now()
	proxy.endpoints = []string{healthy.ClientURL}
	if err := proxy.restart(ctx); err != nil {
		return "", err
	}
	command.Logf("%s has lost Node %s", divergent.Name, missingNodeName)

	waitCtx, cancel := context.WithTimeout(ctx, detectionTimeout)
	defer cancel()
	reported, reportedAt, err := proxy.process.WaitDivergentKey(waitCtx, missingNodeKey)
	if err != nil {
		return "", err
	}
	if !slices.Equal(reported.Divergent, []string{divergent.Name}) {
		return "", fmt.Errorf("want only %s to be reported as divergent, got %+v", divergent.Name, reported)
	}

	// The first API server still has the Node, but a second server that reads
	// directly from the divergent member does not.
	storage := storageConfig{urls: []string{divergent.ClientURL}, certSource: etcd}
	secondServer, err := startControlPlane(ctx, plane.binaries, filepath.Join(plane.dir, "other"), storage, false)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, secondServer.close()) }()

	const nodePath = "/api/v1/nodes/" + missingNodeName
	if _, err := plane.sendWithRetry(ctx, http.MethodGet, nodePath, nil, nil); err != nil {
		return "", err
	}
	var apiError struct{ Message string }
	status, body, err := secondServer.send(ctx, http.MethodGet, nodePath, nil)
	if err != nil || status != http.StatusNotFound || json.Unmarshal(body, &apiError) != nil {
		return "", fmt.Errorf("want 404 for the Node from an API server on %s, got %d %s: %w",
			divergent.Name, status, body, err)
	}

	// docs/design/measurements.md quotes this text.
	summary = fmt.Sprintf("\nThen %s lost Node `%s`. An API server at %s said `%s`, and that it is ready. Parallax "+
		"said after %.1f s: `%s` is a %s on %s.\n",
		divergent.Name, missingNodeName, divergent.Name, apiError.Message,
		reportedAt.Sub(restartedAt).Seconds(), missingNodeKey, reported.Kind, divergent.Name)

	// Every health check must still pass despite the divergence.
	return summary, errors.Join(
		secondServer.checkReady(ctx),
		plane.checkReady(ctx),
		plane.checkRunning(),
		proxy.process.WaitReady(ctx),
		etcd.WaitReady(ctx),
	)
}
