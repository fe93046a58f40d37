package e2e

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	secretKey      = "/registry/secrets/prod/" + secretName
	secretName     = "hidden-from-all"
	secretValue    = "k8s-value-of-a-secret"
	divergentValue = "the-other-members-value"
	updatedValue   = "what-it-is-changed-to"
	clientPassword = "password-of-a-client"
	shadowPassword = "password-of-the-shadow"
)

// TestServe_NeverExposesSecrets checks that values, passwords and tokens that
// pass through Parallax appear in none of its outputs: the debug log, stdout,
// the streamed log, the status page, metrics, and the files in its state
// directory. The same holds for the name of a Kubernetes Secret (the
// confidentiality guarantee in docs/design/guarantees.md).
func TestServe_NeverExposesSecrets(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, ExtraFlags: cheapLogins})
	_, err := c.Put(t.Context(), secretKey, secretValue)
	require.NoError(t, err)
	harness.EditDB(t, c, c.Members[1], func(db string) error {
		return fault.ChangeValue(db, secretKey, divergentValue)
	})
	enableAuthWithRootUsers(t, c)
	passwordFile := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte(shadowPassword+"\n"), 0o600))

	outputs := map[string][]byte{}
	for wantCode, args := range map[int][]string{
		0: {"repair", "remove", "--manual", "--dry-run", "--member=m2", "--repair-dir=" + t.TempDir()},
		1: {"check", "--verbose"},
	} {
		out, code := harness.RunParallax(t, append(args, "--endpoints="+strings.Join(c.Endpoints(), ","), "--wait=1m",
			"--user=root", "--password-file="+passwordFile)...)
		outputs["parallax "+args[0]] = []byte(out)
		if code != wantCode || !strings.Contains(out, "/registry/secrets/") {
			t.Errorf("parallax %s: exit code %d, want %d and the redacted key: %s", args[0], code, wantCode, out)
		}
	}

	stateDir := t.TempDir()
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, Flags: []string{
		"--log-level=debug", "--state-dir=" + stateDir, "--user=root",
		"--password-file=" + passwordFile,
	}})
	sub := subscribe(t, p.AdminURL)
	token := accessSecret(t, p)
	sub.waitForEvent(t, "an event with the secret's key", func(event streamEvent) bool {
		return event.Kind.IsSingleKey()
	})
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool { return e.Kind.IsSingleKey() }) // stdout may lag

	outputs["the log"] = p.Log()
	for _, path := range []string{
		"/", "/metrics", "/readyz?verbose", "/version", "/v1/log", "/v1/status", "/debug/pprof/goroutine?debug=2",
	} {
		outputs[path] = harness.HTTPGet(t, p.AdminURL+path, nil)
	}
	for _, r := range p.Records() {
		outputs["stdout"] = append(outputs["stdout"], r.Raw...)
	}
	for _, event := range sub.receivedEvents() {
		outputs["the streamed log"] = append(outputs["the streamed log"], event.raw...)
	}
	for _, command := range []string{"log", "status"} {
		out, _ := harness.RunParallax(t, command, "--admin="+p.AdminURL)
		outputs["parallax "+command] = []byte(out)
	}

	secrets := []string{secretValue, divergentValue, updatedValue, clientPassword, shadowPassword, token, secretName}
	for source, text := range outputs {
		assertNoSecrets(t, source, text, secrets)
	}
	require.NoError(t, p.Close()) // a running instance renames files during the walk
	err = filepath.WalkDir(stateDir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		text, err := os.ReadFile(path)
		if len(text) > 0 { // a temporary file may still be empty
			assertNoSecrets(t, path, text, secrets)
		}
		return err
	})
	require.NoError(t, err)
}

// enableAuthWithRootUsers enables authentication with two users that have the
// root role: root, for the shadow, and client.
func enableAuthWithRootUsers(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	client, ctx := c.Client(), t.Context()
	for user, password := range map[string]string{"root": shadowPassword, "client": clientPassword} {
		_, err := client.UserAdd(ctx, user, password)
		require.NoError(t, err)
		_, err = client.UserGrantRole(ctx, user, "root")
		require.NoError(t, err)
	}
	_, err := client.AuthEnable(ctx)
	require.NoError(t, err)
}

// accessSecret authenticates through Parallax and then watches, reads and
// writes secrets. It returns an authentication token of the client.
func accessSecret(t *testing.T, p *parallax.Process) (token string) {
	t.Helper()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{p.ClientURL}, DialTimeout: 10 * time.Second,
		Username: "client", Password: clientPassword})
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	got, err := pb.NewAuthClient(client.ActiveConnection()).Authenticate(t.Context(),
		&pb.AuthenticateRequest{Name: "client", Password: clientPassword})
	require.NoError(t, err)

	watch := client.Watch(t.Context(), "/registry/", clientv3.WithPrefix(), clientv3.WithPrevKV(),
		clientv3.WithCreatedNotify())
	<-watch
	for _, request := range []func() error{
		func() error {
			_, err := client.Get(t.Context(), secretKey)
			return err
		},
		func() error {
			_, err := client.Get(t.Context(), "/registry/", clientv3.WithPrefix())
			return err
		},
		func() error {
			_, err := client.Txn(t.Context()).
				If(clientv3.Compare(clientv3.Value(secretKey), "=", updatedValue)).
				Then(clientv3.OpPut(secretKey, updatedValue)).
				Else(clientv3.OpGet(secretKey)).
				Commit()
			return err
		},
		func() error {
			_, err := client.Put(t.Context(), "/registry/secrets/prod/"+secretName+"2", updatedValue,
				clientv3.WithPrevKV())
			return err
		},
	} {
		require.NoError(t, request())
	}
	<-watch
	return got.Token
}

// assertNoSecrets fails the test if text is empty, or contains any of the
// secrets in plain, hex, base64 or hashed form.
func assertNoSecrets(t *testing.T, source string, text []byte, secrets []string) {
	t.Helper()
	if len(text) == 0 {
		t.Errorf("%s is empty", source)
	}
	for _, secret := range secrets {
		sum := sha256.Sum256([]byte(secret)) // an unkeyed hash lets an attacker verify a guess
		for form, encoded := range map[string]string{
			"in plain text":  secret,
			"in hex":         hex.EncodeToString([]byte(secret)),
			"in base64":      base64.StdEncoding.EncodeToString([]byte(secret))[:len(secret)/3*4],
			"hashed, hex":    hex.EncodeToString(sum[:8]),
			"hashed, base64": base64.StdEncoding.EncodeToString(sum[:9]),
		} {
			if i := bytes.Index(text, []byte(encoded)); i >= 0 {
				t.Errorf("%s contains %q %s: …%s…", source, secret, form, text[max(0, i-100):min(len(text), i+100)])
			}
		}
	}
}
