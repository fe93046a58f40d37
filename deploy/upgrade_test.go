package deploy

import (
	"net"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// "make test-kubernetes" runs the whole script.
func TestUpgradeScript_TrustsOnlyListenersOfRoot(t *testing.T) {
	if os.Geteuid() != 0 {
		testutil.MissingPrerequisite(t, "changing the owner of a socket needs root")
	}
	var config net.ListenConfig
	config.SetMultipathTCP(false) // Chown would not reach the TCP socket behind it
	listener, err := config.Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	socket, err := listener.(*net.TCPListener).File()
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()

	// The probe succeeds, as it would if an impostor responded.
	script := "probe() { true; }\n"
	for _, function := range regexp.MustCompile(`(?m)^is_\w+\(\) \{.*\}\n`).FindAllString(
		readFile(t, "kubernetes/kubeadm/upgrade"), -1) {
		script += function
	}
	script += "is_ready " + strconv.Itoa(listener.Addr().(*net.TCPAddr).Port)

	for _, uid := range []int{0, 1000} {
		if err := socket.Chown(uid, -1); err != nil {
			t.Fatal(err)
		}
		out, err := exec.CommandContext(t.Context(), "sh", "-c", script).CombinedOutput()
		if got, want := err == nil, uid == 0; got != want {
			t.Errorf("a listener of user %d is ready: %t, want %t\n%s", uid, got, want, out)
		}
	}
}
