package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/command"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// churnNamespace holds the ConfigMaps that testMemberChurn creates.
	churnNamespace = "made"

	// numDisruptionKinds is the number of ways in which Cluster.Disrupt disrupts
	// a member.
	numDisruptionKinds = 4

	// createsBetweenDisruptions is how many ConfigMaps must be created through
	// Parallax during and after each disruption.
	createsBetweenDisruptions = 200
)

// A configMapWriter creates ConfigMaps through its own API server and records
// which of them were acknowledged.
type configMapWriter struct {
	*controlPlane
	keyPrefix string // separates this API server's etcd keys from the other's

	mu         sync.Mutex
	ackedNames []string // names of the ConfigMaps whose creation was acknowledged
}

// testMemberChurn checks that no write acknowledged through Parallax is lost
// while members are disrupted one at a time. A member is paused, wiped, moved
// to another address, or restored as a separate single-member cluster.
//
// For comparison, a second API server writes directly to the members. Writes
// that it loses are reported, but do not fail the test. The function then runs
// testRestore on the same cluster, and returns a summary for the report.
func testMemberChurn(ctx context.Context, binaries binaryPaths) (summary string, err error) {
	dir, err := os.MkdirTemp("", "parallax-kube-")
	if err != nil {
		return "", err
	}
	defer func() {
		// Keep the logs after a failure.
		if err == nil {
			err = os.RemoveAll(dir)
		}
	}()

	etcd, err := cluster.Start(ctx, cluster.Options{TLS: true})
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, etcd.Close()) }()
	proxy, err := startProxy(ctx, binaries["parallax"], dir, modeHTTPS, etcd)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, proxy.close()) }()

	proxied := &configMapWriter{keyPrefix: "/through"}
	direct := &configMapWriter{keyPrefix: "/directly"}
	for writer, urls := range map[*configMapWriter][]string{proxied: {proxy.clientURL}, direct: etcd.Endpoints()} {
		storage := storageConfig{urls: urls, certSource: etcd, keyPrefix: writer.keyPrefix}
		planeDir := filepath.Join(dir, writer.keyPrefix)
		writer.controlPlane, err = startControlPlane(ctx, binaries, planeDir, storage, false)
		if err != nil {
			return "", err
		}
		defer func() { err = errors.Join(err, writer.close()) }()
		if err := writer.createNamespace(ctx); err != nil {
			return "", err
		}
	}

	if err := writeDuringDisruptions(ctx, etcd, proxied, direct); err != nil {
		return "", err
	}

	summary = "\nOne member after the other was paused, wiped, moved to another address, and restored alone."
	for _, server := range []struct {
		writer   *configMapWriter
		location string
	}{
		{proxied, "behind Parallax"},
		{direct, "directly at the members"},
	} {
		numLost, err := server.writer.countLost(ctx, etcd)
		if err != nil {
			return "", err
		}
		summary += fmt.Sprintf(" Of %d ConfigMaps that an API server %s confirmed, %d are lost.",
			len(server.writer.ackedNames), server.location, numLost)
		if server.writer == proxied && numLost > 0 {
			return "", errors.New(summary)
		}
	}

	// A restore requires all clients to be stopped.
	if err := direct.close(); err != nil {
		return "", err
	}
	restoreSummary, err := testRestore(ctx, proxied.controlPlane, etcd)
	if err != nil {
		return "", fmt.Errorf("restore: %w; parallax log:\n%s", err, proxy.process.Log())
	}
	return summary + "\n" + restoreSummary, proxy.checkNoDivergence()
}

// writeDuringDisruptions runs both writers while it applies each kind of
// disruption once. The writers have stopped when it returns.
func writeDuringDisruptions(ctx context.Context, etcd *cluster.Cluster, proxied, direct *configMapWriter) error {
	writeCtx, stopWriters := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stopWriters()
	for _, writer := range []*configMapWriter{proxied, direct} {
		for worker := range numWorkers {
			wg.Go(func() { writer.createConfigMaps(writeCtx, worker) })
		}
	}

	for n := range numDisruptionKinds {
		err := etcd.Disrupt(ctx, n, func(description string) error {
			command.Logf("%s; %d ConfigMaps through Parallax, %d directly",
				description, proxied.numAcked(), direct.numAcked())
			return proxied.waitForProgress(ctx)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *configMapWriter) createNamespace(ctx context.Context) error {
	namespace := object{"metadata": object{"name": churnNamespace}}
	_, err := w.sendWithRetry(ctx, http.MethodPost, "/api/v1/namespaces", namespace, nil, http.StatusConflict)
	return err
}

// createConfigMaps creates one ConfigMap after another until ctx is done.
// Failed requests are ignored and not retried.
func (w *configMapWriter) createConfigMaps(ctx context.Context, worker int) {
	const collectionPath = "/api/v1/namespaces/" + churnNamespace + "/configmaps"
	for n := 0; ctx.Err() == nil; n++ {
		name := fmt.Sprintf("o%d-%d", worker, n)
		status, _, err := w.send(ctx, http.MethodPost, collectionPath, object{"metadata": object{"name": name}})
		if err != nil || status != http.StatusCreated {
			// Avoid a busy loop if requests are rejected immediately.
			wait.Sleep(ctx, 10*time.Millisecond)
			continue
		}
		w.mu.Lock()
		w.ackedNames = append(w.ackedNames, name)
		w.mu.Unlock()
	}
}

// numAcked returns the number of ConfigMaps whose creation was acknowledged.
func (w *configMapWriter) numAcked() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.ackedNames)
}

// waitForProgress waits until createsBetweenDisruptions more ConfigMaps have
// been created.
func (w *configMapWriter) waitForProgress(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	target := w.numAcked() + createsBetweenDisruptions
	return wait.Until(ctx, "more ConfigMaps to be created", func() error {
		if n := w.numAcked(); n < target {
			return fmt.Errorf("%d of %d", n, target)
		}
		return nil
	})
}

// countLost returns the number of acknowledged ConfigMaps that are missing from
// etcd. All createConfigMaps calls must have returned.
func (w *configMapWriter) countLost(ctx context.Context, etcd *cluster.Cluster) (numLost int, err error) {
	prefix := w.keyPrefix + "/configmaps/" + churnNamespace + "/"
	resp, err := etcd.Client().Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return 0, err
	}
	stored := map[string]bool{}
	for _, kv := range resp.Kvs {
		stored[path.Base(string(kv.Key))] = true
	}

	for _, name := range w.ackedNames {
		if !stored[name] {
			numLost++
		}
	}
	return numLost, nil
}
