package binary_test

import (
	"os/exec"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/e2e/binary"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestBinariesAreWhatTheySay(t *testing.T) {
	for _, version := range binary.AllEtcdVersions() {
		path, err := binary.Etcd(t.Context(), version)
		if err != nil {
			t.Fatal(err)
		}
		says(t, path, "--version", "etcd Version: "+version)
	}
	path, err := binary.Etcdctl(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	says(t, path, "version", "etcdctl version: 3.")
}

func says(t *testing.T, path, arg, want string) {
	t.Helper()
	out, err := exec.Command(path, arg).CombinedOutput()
	if err != nil || !strings.Contains(string(out), want) {
		t.Errorf("%s %s says %q, %v, want %q", path, arg, out, err, want)
	}
}
