package kube

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// The tests in this file damage a record on running members, after the proxy's first scan has given it a
// checksum. A restart of kube-apiserver then makes it read every record.

const (
	settingsPath = configMapsPath + "/settings"
	fatalKey     = configMapPrefix + "fatal"

	// failoverFlag lets clients leave the proxy's only endpoint, as in the configuration for kubeadm.
	failoverFlag = "--failover-to-discovered"
)

// Only the checksum can tell which of the two remaining members has the right record.
func TestMemberDown_APIServerReadsNoCorruptRecord(t *testing.T) {
	requireKubernetes(t)
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		e := startScannedEnv(t, failoverFlag)
		e.stopThirdMember(t)
		corruptSettings(t, e.local)

		e.restartAPIServer(t)
		require.Equal(t, rightSetting, e.readSetting(t))
		e.writeSettingsBack(t)
		assert.Contains(t, readStoredSettings(t, e.peer), rightSetting)

		ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
		defer cancel()
		drain, err := e.Parallax.WaitRecord(ctx, func(r parallax.Record) bool {
			return r.Decode().Type == divergencelog.Drained
		})
		if err != nil && e.numWithheld(t) == 0 && e.numConns(t, e.peer) > 0 {
			harness.SkipUnexposed(t, e.Parallax, "kube-apiserver read from the peer in the first place", e.local)
		}
		require.NoError(t, err)
		assert.Equal(t, e.local.Name, drain.Decode().Member)
	})
}

// The peer has a corrupt record, and another record whose read crashes it. If Parallax compared either
// with kube-apiserver's member, it would cause a tie or the loss of the quorum.
func TestMemberDown_DamageOnPeerDoesNotAffectAPIServer(t *testing.T) {
	harness.SkipUnlessFull(t)
	requireKubernetes(t)
	e := startScannedEnv(t) // without failover, no slow probe can send kube-apiserver itself to the peer
	e.stopThirdMember(t)
	corruptSettings(t, e.peer)
	_, err := fault.GarbleRecord(e.peer.DBPath(), fatalKey)
	require.NoError(t, err)

	readAndWrite := func() {
		assert.Equal(t, rightSetting, e.readSetting(t))
		e.request(t, http.MethodGet, configMapsPath+"/fatal", nil, nil)
		e.requireAPIServerWorks(t)
	}
	readAndWrite()
	e.restartAPIServer(t)
	readAndWrite()
	e.writeSettingsBack(t)

	require.True(t, e.peer.Running(), "the peer must survive")
	assert.Contains(t, readStoredSettings(t, e.peer), rightSetting)
	assert.Zero(t, e.numWithheld(t), "withheld responses")
	e.assertNoDivergence(t)

	harness.Eventually(t, "a direct read to show that the record is fatal", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := e.peer.Client().Get(ctx, fatalKey, clientv3.WithSerializable())
		return err != nil && !e.peer.Running()
	})
}

// Two members have the same corrupt record, as after a raft snapshot from a damaged leader. The record
// fails its checksum for good, but kube-apiserver cannot start without it.
func TestCopiedDamage_APIServerKeepsWorking(t *testing.T) {
	harness.SkipUnlessFull(t)
	requireKubernetes(t)
	for _, tt := range []struct {
		name   string
		damage func(*testing.T, *scannedEnv)
	}{
		{"on its member and a peer", func(t *testing.T, e *scannedEnv) { corruptSettings(t, e.peer, e.local) }},
		{"on both peers", func(t *testing.T, e *scannedEnv) { corruptSettings(t, e.peer, e.third) }},
		{"while the intact member is down", func(t *testing.T, e *scannedEnv) {
			e.stopThirdMember(t)
			corruptSettings(t, e.peer, e.local)
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			e := startScannedEnv(t, failoverFlag)
			tt.damage(t, e)

			t.Log("before the restart, kube-apiserver returns", e.readSetting(t))
			e.requireAPIServerWorks(t)
			e.restartAPIServer(t)
			t.Log("after the restart, kube-apiserver returns", e.readSetting(t))
			e.requireAPIServerWorks(t)

			status, _ := harness.RunParallax(t, "status", "--admin="+e.Parallax.AdminURL)
			t.Log(status)
			e.writeSettingsBack(t)
		})
	}
}

// A scannedEnv is a kube-apiserver whose proxy has compared all keys once. The proxy's only endpoint is
// the local member, which is the leader at first.
type scannedEnv struct {
	*proxyEnv
	local, peer, third *cluster.Member
	plane              *controlPlane
}

func startScannedEnv(t *testing.T, flags ...string) *scannedEnv {
	t.Helper()
	ctx := t.Context()
	env := harness.StartCluster(t, clusterOptions())
	leader, err := env.Cluster.Leader(ctx)
	require.NoError(t, err)
	peers := env.Cluster.OtherMembers(leader)
	e := &scannedEnv{local: leader, peer: peers[0], third: peers[1]}

	put := func(key, value string) {
		_, err := env.Cluster.Put(ctx, key, value)
		require.NoError(t, err)
	}
	// The padding keeps later writes and compactions from copying the page of the two ConfigMaps.
	pad := func(prefix string) {
		for i := range 8 {
			put(fmt.Sprint(prefix, i), strings.Repeat("v", 2000))
		}
	}
	pad("/before/")
	put(settingsKey, storedSettings(t, rightSetting))
	metadata := object{"namespace": churnNamespace, "name": "fatal"}
	put(fatalKey, encodeForStorage(t, "v1", "ConfigMap", metadata, object{}))
	pad("/after/")

	e.proxyEnv = startHTTPSProxyFor(t, env, parallax.Options{Endpoints: []string{e.local.ClientURL}, Flags: flags})
	e.waitForFirstScan(t)
	require.NoError(t, e.Parallax.WaitProtected(ctx))
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	require.NoError(t, e.plane.create(ctx, "/api/v1/namespaces", churnNamespace))
	return e
}

func (p *proxyEnv) waitForFirstScan(t *testing.T) {
	t.Helper()
	require.NoError(t, p.Parallax.WaitMetrics(withRecoveryTimeout(t), "a complete scan",
		func(samples map[string]float64) bool {
			return parallax.Sum(samples, "parallax_scan_passes_total", `result="complete"`) > 0
		}))
}

// stopThirdMember returns once the proxy knows that it has no spare voter.
func (e *scannedEnv) stopThirdMember(t *testing.T) {
	t.Helper()
	require.NoError(t, e.third.Stop())
	require.NoError(t, e.Cluster.WaitReady(t.Context()))
	harness.Eventually(t, "the proxy to notice the stopped member", func() bool {
		samples := harness.Metrics(t, e.Parallax)
		return parallax.Sum(samples, "parallax_member_up") == 2 &&
			parallax.Sum(samples, "parallax_member_up", fmt.Sprintf("member_id=%q", e.third.HexID())) == 0
	})
}

// corruptSettings changes one digit of the ConfigMap "settings" in the files of running members.
func corruptSettings(t *testing.T, members ...*cluster.Member) {
	t.Helper()
	for _, m := range members {
		_, err := m.Client().Defragment(t.Context(), m.ClientURL) // free pages can hold copies of the record
		require.NoError(t, err)
	}
	for _, m := range members {
		_, err := fault.Overwrite(m.DBPath(), rightSetting, wrongSetting)
		require.NoError(t, err)
	}
	for _, m := range members {
		require.Contains(t, readStoredSettings(t, m), wrongSetting)
	}
}

// readStoredSettings reads the ConfigMap "settings" directly from m.
func readStoredSettings(t *testing.T, m *cluster.Member) (value string) {
	t.Helper()
	require.NoError(t, poll(t.Context(), "a read from "+m.Name, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		resp, err := m.Client().Get(ctx, settingsKey)
		if err == nil && len(resp.Kvs) > 0 {
			value = string(resp.Kvs[0].Value)
		}
		return err
	}))
	return value
}

func (e *scannedEnv) restartAPIServer(t *testing.T) {
	t.Helper()
	e.plane.stopAPIServer(t)
	start := time.Now()
	e.plane.startAPIServer(t)
	t.Logf("kube-apiserver was ready after %.1f s; %d responses withheld so far; unprotected: %v",
		time.Since(start).Seconds(), e.numWithheld(t), parallax.UnprotectedByReason(harness.Metrics(t, e.Parallax)))
}

// readSetting reads the setting from kube-apiserver's cache, as controllers do, and with a consistent get.
// If the two differ, it returns a description of both.
func (e *scannedEnv) readSetting(t *testing.T) string {
	t.Helper()
	var cached, stored configMapVersion
	e.request(t, http.MethodGet, settingsPath+"?resourceVersion=0", nil, &cached)
	e.request(t, http.MethodGet, settingsPath, nil, &stored)
	if cached.Data["config"] != stored.Data["config"] {
		return fmt.Sprintf("%s from its cache, and %s from etcd", cached.Data["config"], stored.Data["config"])
	}
	return stored.Data["config"]
}

// writeSettingsBack adds a label to the ConfigMap "settings". kube-apiserver writes the whole object, and
// so copies its setting to all members.
func (e *scannedEnv) writeSettingsBack(t *testing.T) {
	t.Helper()
	e.request(t, http.MethodPatch, settingsPath, object{"metadata": object{"labels": object{"added": "true"}}}, nil)
}

// requireAPIServerWorks writes an object, lists its collection, and checks that kube-apiserver is ready.
func (e *scannedEnv) requireAPIServerWorks(t *testing.T) {
	t.Helper()
	start := time.Now()
	e.request(t, http.MethodPost, configMapsPath, object{"metadata": object{"generateName": "probe-"}}, nil)
	e.request(t, http.MethodGet, configMapsPath, nil, nil)
	require.NoError(t, e.plane.waitReady(t.Context()))
	t.Logf("a write, a list and the readiness check took %.1f s", time.Since(start).Seconds())
}

// request repeats a request to kube-apiserver until it succeeds.
func (e *scannedEnv) request(t *testing.T, method, path string, body, out any) {
	t.Helper()
	_, err := e.plane.sendWithRetry(withRecoveryTimeout(t), method, path, body, out)
	require.NoError(t, err)
}

func (p *proxyEnv) numWithheld(t *testing.T) int {
	t.Helper()
	return int(harness.SumMetric(t, p.Parallax, parallax.MajorityResponsesMetric, `result="withheld"`))
}
