package host

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// withEventsPod adds a second Pod with the label "component: etcd" to a machine.
type withEventsPod struct {
	*machine
	isStopped bool
}

func (m *withEventsPod) Run(ctx context.Context, program string, args ...string) (string, error) {
	switch command := strings.Join(args, " "); {
	case command == "stopp events":
		m.isStopped = true
		return "", nil
	case command == "ps -q --pod events":
		return "", nil
	case strings.HasSuffix(command, "component=etcd") && !m.isStopped:
		ids, err := m.machine.Run(ctx, program, args...)
		return ids + "events\n", err
	}
	return m.machine.Run(ctx, program, args...)
}

func TestStop_LeavesOtherEtcdPodAlone(t *testing.T) {
	const manifest = "metadata: {name: etcd-events, namespace: kube-system, labels: {component: etcd}}\n"
	forEach(t, func(t *testing.T, m *machine) {
		sys := &withEventsPod{machine: m}
		m.host.OS, m.canRestartKubelet = sys, true
		err := stop(t.Context(), &m.host)
		assert.False(t, sys.isStopped, "the other cluster's member was stopped")

		// The kubelet restarts the other Pod. Rejoin continues only if etcd counts as stopped.
		sys.isStopped = false
		if state, _ := m.host.Inspect(t.Context()); err == nil {
			assert.True(t, state.IsStopped, "the member can never rejoin")
		} else {
			assert.ErrorIs(t, err, ErrUnsupported)
			m.runsAs(oldID)
		}
	}, kubeadm().with("events", manifestDir+"/etcd-events.yaml", manifest))
}

// bindMount makes dir a mount point, without changing its content or its device number.
func bindMount(t *testing.T, m *machine, dir string) (unmount func()) {
	path := m.local.pathUnderRoot(dir)
	if err := syscall.Mount(path, path, "", syscall.MS_BIND, ""); err != nil {
		testutil.MissingPrerequisite(t, "a bind mount needs root: %v", err)
	}
	unmount = sync.OnceFunc(func() { assert.NoError(t, syscall.Unmount(path, syscall.MNT_DETACH)) })
	t.Cleanup(unmount)
	return unmount
}

func TestInspect_RefusesMountPointInData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		memberDir := m.paths().memberDir
		for _, dir := range []string{memberDir, memberDir + "/snap", m.paths().walDir()} {
			unmount := bindMount(t, m, dir)
			m.refuses(inspect, ErrUnsupported)
			unmount()
		}
	})
}

func TestStop_MovesDataOnItsOwnMount(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		bindMount(t, m, m.dataDir)
		m.run(inspect)
		m.run(stop)
	})
}

// refusingAnonymous is a machine whose kube-apiserver runs with --anonymous-auth=false.
type refusingAnonymous struct {
	OS
	url string
}

func (m refusingAnonymous) Get(ctx context.Context, _ string) ([]byte, error) {
	return LocalOS{}.Get(ctx, m.url)
}

func TestStartAPIServer_EndsIfProbeNeedsCredentials(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusUnauthorized)
	}))
	defer server.Close()

	m := newMachine(t, kubeadm())
	m.host.OS = refusingAnonymous{m, server.URL}
	require.ErrorIs(t, m.host.StartAPIServer(t.Context()), ErrNeedsCredentials)
}
