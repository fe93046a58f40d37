package security

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// userID is the UID and GID of the ordinary local user.
const userID = 4321

var userCredential = &syscall.Credential{Uid: userID, Gid: userID}

// roleEnv makes the test binary act as a program of the ordinary user.
const roleEnv = "PARALLAXTEST_ROLE"

const (
	roleFetch = "fetch" // prints the response from a URL
	roleRelay = "relay" // relays one address to another, and prints the requests
)

const (
	listeningLine = "listening\n"
	secretKey     = "/registry/secrets/default/db"
	secretValue   = "the-secret-value"
)

func actAs(role string, args []string) error {
	if role == roleFetch {
		body, err := fetch(context.Background(), new(net.Dialer).DialContext, nil, args[0])
		fmt.Print(body)
		return err
	}

	if len(args) > 2 {
		// The second call makes root the owner of this process's files in /proc.
		err := errors.Join(os.WriteFile("/proc/self/comm", []byte("kube-apiserver"), 0),
			unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0))
		if err != nil {
			return err
		}
	}
	listener, err := net.Listen("tcp", args[0])
	if err != nil {
		return err
	}
	fmt.Print(listeningLine)
	for {
		conn, err := listener.Accept()
		if err != nil {
			return err
		}
		go relay(conn, io.TeeReader(conn, os.Stdout), args[1])
	}
}

// relay sends requests to the backend, and its responses to conn, until either side closes.
func relay(conn net.Conn, requests io.Reader, backend string) {
	defer conn.Close()
	upstream, err := net.Dial("tcp", backend)
	if err != nil {
		return
	}
	go func() {
		_, _ = io.Copy(upstream, requests)
		_ = upstream.Close()
	}()
	_, _ = io.Copy(conn, upstream)
}

// A userRelay is a process of the ordinary user that listens on a local port. It relays
// to a real server, so that its responses are convincing.
type userRelay struct {
	url    string
	output testutil.LogBuffer
}

// startUserRelay starts a relay. If it has apiserverArgs, it calls itself kube-apiserver.
func startUserRelay(t *testing.T, address, backendURL string, apiserverArgs ...string) *userRelay {
	t.Helper()
	r := &userRelay{url: "http://" + address}
	p, err := process.Start(process.Spec{
		Path:       "/proc/self/exe", // the user may not search the directory of the test binary
		Args:       append([]string{address, strings.TrimPrefix(backendURL, "http://")}, apiserverArgs...),
		Env:        []string{roleEnv + "=" + roleRelay},
		Stdout:     &r.output,
		Credential: userCredential,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, p.Kill()) })
	harness.Eventually(t, "the user's program to start", func() bool { return r.output.String() != "" })
	if out := r.output.String(); out != listeningLine {
		t.Fatalf("the user's program failed: %s", out)
	}
	return r
}

// assertNothingReceived fails the test if anybody has sent a byte to the relay.
func (r *userRelay) assertNothingReceived(t *testing.T) {
	t.Helper()
	if received := strings.TrimPrefix(r.output.String(), listeningLine); received != "" {
		t.Errorf("the user received %d bytes at %s (with the password: %t)",
			len(received), r.url, strings.Contains(received, cluster.RootPassword))
	}
}

// userCommand returns a command that runs as the ordinary user.
func userCommand(t *testing.T, path string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), path, args...)
	cmd.Dir = "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: userCredential}
	return cmd
}

// fetchAsUser is like [fetch], and returns the response or the error as text.
func fetchAsUser(t *testing.T, url string) (out string, ok bool) {
	t.Helper()
	cmd := userCommand(t, "/proc/self/exe", url)
	cmd.Env = []string{roleEnv + "=" + roleFetch}
	out, code := run(t, cmd)
	return out, code == 0
}

// rangePath is where etcd's JSON gateway serves reads.
const rangePath = "/v3/kv/range"

// fetch returns the response from url on a new connection, and an error unless the status
// is 200. At rangePath, and at a unix socket, it asks for secretKey.
func fetch(ctx context.Context, dial dialFunc, cert *tls.Certificate, url string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, harness.WaitTimeout)
	defer cancel()
	transport := &http.Transport{
		DialContext: dial, DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
	}
	if cert != nil {
		transport.TLSClientConfig.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return cert, nil
		}
	}
	if socket, ok := strings.CutPrefix(url, "unix://"); ok {
		url = "http://localhost" + rangePath
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dial(ctx, "unix", socket)
		}
	}

	method, body := http.MethodGet, []byte(nil)
	if strings.HasSuffix(url, rangePath) {
		method = http.MethodPost
		body = fmt.Appendf(nil, `{"key": %q}`, base64.StdEncoding.EncodeToString([]byte(secretKey)))
	}
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return "", err
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err = io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = errors.New(resp.Status)
	}
	return string(body), err
}

func containsSecret(text string) bool {
	return strings.Contains(text, secretValue) ||
		strings.Contains(text, base64.StdEncoding.EncodeToString([]byte(secretValue)))
}

// newDir returns a directory that everybody can read, and that belongs to uid.
func newDir(t *testing.T, uid int) string {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "parallax-security-") // t.TempDir is private
	require.NoError(t, err)
	require.NoError(t, os.Chmod(dir, 0o755))
	require.NoError(t, os.Chown(dir, uid, uid))
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	return dir
}
