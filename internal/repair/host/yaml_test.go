package host

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestTemporaryManifest_PreservesYAML11Boolean(t *testing.T) {
	const manifest = `spec: {hostNetwork: yes, hostPID: off, hostname: "on", nodeSelector: {on: ssd},
  containers: [{name: etcd, command: [etcd]}]}`
	svc, err := newEtcdPod(&staticPod{originalManifest: []byte(manifest)})
	require.NoError(t, err)
	got, err := svc.(*etcdPod).temporaryManifest(nil)
	require.NoError(t, err)
	assert.Contains(t, got, "hostNetwork: true")
	assert.Contains(t, got, "hostPID: false")
	assert.NotContains(t, got, "true: ssd")
	assert.NotContains(t, got, "hostname: true")
}

func TestTemporaryManifest_ReplacesFlagInArgs(t *testing.T) {
	const manifest = `spec: {containers: [{name: sidecar}, {name: etcd, command: [etcd], args: [--name, old]}]}`
	svc, err := newEtcdPod(&staticPod{originalManifest: []byte(manifest)})
	require.NoError(t, err)
	got, err := svc.(*etcdPod).temporaryManifest(etcdSettings{"name": "new"})
	require.NoError(t, err)
	assert.Contains(t, got, "--name=new")
	assert.NotContains(t, got, "old")
}
