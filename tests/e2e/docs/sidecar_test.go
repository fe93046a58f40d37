package docs

import (
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apimachinery/pkg/util/yaml"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

const sidecarPage = "docs/sidecar.md"

// appManifest is the workload to which the reader adds the sidecar.
const appManifest = `apiVersion: apps/v1
kind: Deployment
metadata: {name: app, labels: {parallax: sidecar}}
spec: {template: {spec: {containers: [{name: app, image: app}]}}}
`

// etcdSecurity says what a cluster requires of its clients.
type etcdSecurity struct{ tls, clientCert, password bool }

// TestSidecar_DetectsDivergence follows each variant in the Kubernetes guide. The real kubectl
// renders the objects, and the test stands in for the kubelet.
func TestSidecar_DetectsDivergence(t *testing.T) {
	t.Parallel()
	for name, security := range map[string]etcdSecurity{
		"mutual TLS":              {tls: true, clientCert: true},
		"password":                {tls: true, password: true},
		"no TLS":                  {},
		"password and mutual TLS": {tls: true, clientCert: true, password: true},
		"password and no TLS":     {password: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSidecar(t)
			c := startSecuredCluster(t, security)
			s.createSecrets(t, c, security)
			s.create(t, strings.ReplaceAll(sidecarStep(t, `kubectl .*PARALLAX_ENDPOINTS.*`),
				"https://etcd.example:2379", strings.Join(c.Endpoints(), ",")))
			s.start(t, s.renderPod(t, security))
			s.waitForStatus(t, 0, `\bCONSISTENT`)

			app, ctx := harness.Connect(t, loopback.URL("http", s.ip, clientPort)), t.Context()
			if security.password {
				_, err := app.Get(ctx, "/key")
				require.Contains(t, []error{rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied}, err,
					"the sidecar must not lend its user to clients")
				login, err := app.Authenticate(ctx, cluster.RootUser, cluster.RootPassword)
				require.NoError(t, err)
				ctx = cluster.WithToken(ctx, login.Token)
			}
			_, err := app.Put(ctx, "/key", "from the application")
			require.NoError(t, err)

			// The next write advances m2 to the revision at which the others have the skipped key.
			require.NoError(t, fault.ReproduceIssue18667(t.Context(), c.Members[1].Client(), "/key", "/skipped", "v"))
			_, err = c.Put(t.Context(), "/key", "v")
			require.NoError(t, err)
			s.waitForStatus(t, 1, `DIVERGENT\. m2 differs`)
		})
	}
}

// startSecuredCluster starts a cluster with one key. If the cluster requires passwords, it also has
// the read-only user from docs/tls.md.
func startSecuredCluster(t *testing.T, security etcdSecurity) *cluster.Cluster {
	// An election would fail the test's requests, so keep the leader on a busy machine.
	opts := cluster.Options{TLS: security.tls, ExtraFlags: cheapLogins, ElectionTimeout: 3 * time.Second}
	if !security.clientCert {
		opts.ExtraFlags = append([]string{"--client-cert-auth=false", "--trusted-ca-file="}, cheapLogins...)
	}
	c, ctx := cluster.StartT(t, opts), t.Context()
	_, err := c.Put(ctx, "/key", "v")
	require.NoError(t, err)
	if !security.password {
		return c
	}

	_, err = c.Client().RoleAdd(ctx, "parallax")
	require.NoError(t, err)
	_, err = c.Client().RoleGrantPermission(ctx, "parallax", "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	_, err = c.Client().UserAdd(ctx, "parallax", testPassword)
	require.NoError(t, err)
	_, err = c.Client().UserGrantRole(ctx, "parallax", "parallax")
	require.NoError(t, err)
	require.NoError(t, c.EnableAuth(ctx))
	return c
}

// sidecarStep returns the first match of pattern in the guide. If the pattern has a group, it
// returns only that group.
func sidecarStep(t *testing.T, pattern string) string {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(repoRoot, sidecarPage))
	require.NoError(t, err)
	match := regexp.MustCompile(pattern).FindStringSubmatch(string(source))
	require.NotEmpty(t, match, "%s has no match for %q", sidecarPage, pattern)
	return match[len(match)-1]
}

// podSpec has the fields of a Pod that determine the sidecar's arguments, variables and files.
type podSpec struct {
	InitContainers []struct {
		Args []string
		Env  []struct {
			Name, Value string
			ValueFrom   struct{ ConfigMapKeyRef, SecretKeyRef *keyRef }
		}
		VolumeMounts []struct{ Name, MountPath string }
	}
	Volumes []struct {
		Name   string
		Secret *struct {
			SecretName string
			Optional   bool
		}
	}
}

type keyRef struct {
	Name, Key string
	Optional  bool
}

// objectData holds the data of ConfigMaps or Secrets, by the object's name and then by key.
type objectData map[string]map[string]string

func (d objectData) lookUp(t *testing.T, ref *keyRef) (value string, exists bool) {
	value, exists = d[ref.Name][ref.Key]
	if !ref.Optional {
		require.True(t, exists, "the Pod cannot start without the key %s in %s", ref.Key, ref.Name)
	}
	return value, exists
}

// A sidecar is the Parallax container of one Pod, and the objects in its namespace.
type sidecar struct {
	kubectl string // the path of the program
	dir     string // the reader's working directory
	ip      string // replaces the addresses in the Pod's network namespace

	configMaps, secrets objectData

	environ []string
	process *process.Process
}

func newSidecar(t *testing.T) *sidecar {
	kubectl, err := binary.Kubernetes(t.Context(), "kubectl")
	if errors.Is(err, exec.ErrNotFound) {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	require.NoError(t, err)
	ip, err := loopback.Address(clientPort, adminPort, metricsPort)
	require.NoError(t, err)
	return &sidecar{kubectl: kubectl, dir: t.TempDir(), ip: ip, configMaps: objectData{}, secrets: objectData{}}
}

func (s *sidecar) writeFile(t *testing.T, name, content string) {
	require.NoError(t, os.WriteFile(filepath.Join(s.dir, name), []byte(content), 0o600))
}

// runKubectl returns the output of a shell command that uses kubectl. The command has no
// kubeconfig, so it cannot reach the developer's clusters.
func (s *sidecar) runKubectl(t *testing.T, command string) []byte {
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), "bash", "-o", "pipefail", "-c", command)
	cmd.Dir, cmd.Stderr = s.dir, &stderr
	cmd.Env = []string{"HOME=" + s.dir, "PATH=" + filepath.Dir(s.kubectl) + ":" + os.Getenv("PATH")}
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", command, &stderr)
	return out
}

// create records the ConfigMap or Secret that a "kubectl create" command would create.
func (s *sidecar) create(t *testing.T, command string) {
	var object struct {
		Kind     string
		Metadata struct{ Name string }
		Data     map[string]string
	}
	require.NoError(t, yaml.Unmarshal(s.runKubectl(t, command+" --dry-run=client --output=yaml"), &object))
	if object.Kind == "ConfigMap" {
		s.configMaps[object.Metadata.Name] = object.Data
		return
	}

	for key, encoded := range object.Data {
		value, err := base64.StdEncoding.DecodeString(encoded)
		require.NoError(t, err)
		object.Data[key] = string(value)
	}
	s.secrets[object.Metadata.Name] = object.Data
}

func (s *sidecar) createSecrets(t *testing.T, c *cluster.Cluster, security etcdSecurity) {
	if security.tls {
		require.NoError(t, os.Symlink(c.CA.CertFile, filepath.Join(s.dir, "ca.crt")))
	}
	if security.clientCert {
		pair := c.CA.Issue("sidecar", testutil.WithCommonName(""))
		require.NoError(t, os.Symlink(pair.CertFile, filepath.Join(s.dir, "tls.crt")))
		require.NoError(t, os.Symlink(pair.KeyFile, filepath.Join(s.dir, "tls.key")))
		s.create(t, sidecarStep(t, `(?m)kubectl .*=tls.key$`))
	} else if security.tls {
		s.create(t, sidecarStep(t, `(?m)kubectl .*=ca.crt$`))
	}

	if security.password {
		s.writeFile(t, "etcd-password", testPassword+"\n")
		s.create(t, sidecarStep(t, `.*create secret generic parallax-user.*`))
	}
}

// renderPod applies the shipped component and the guide's patches to appManifest.
func (s *sidecar) renderPod(t *testing.T, security etcdSecurity) podSpec {
	patchWith := func(text string) string { return sidecarStep(t, "patches:\n([^`]*"+text+"[^`]*)") }
	var patches string
	if security.password {
		patches = patchWith("PARALLAX_PASSWORD")
	}
	if security.clientCert {
		patches = regexp.MustCompile(`.*PARALLAX_(CERT|KEY),.*\n`).ReplaceAllString(patches, "")
	}
	if !security.tls {
		patches += patchWith("PARALLAX_CACERT")
	}

	require.NoError(t, os.CopyFS(filepath.Join(s.dir, "CLONE/deploy"), os.DirFS(repoRoot+"/deploy")))
	s.writeFile(t, "app.yaml", appManifest)
	s.writeFile(t, "kustomization.yaml",
		"resources: [app.yaml]\n"+sidecarStep(t, `components:\n.*\n`)+"patches:\n"+patches)

	var deployment struct {
		Spec struct{ Template struct{ Spec podSpec } }
	}
	require.NoError(t, yaml.Unmarshal(s.runKubectl(t, "kubectl kustomize"), &deployment))
	return deployment.Spec.Template.Spec
}

// createVolumes returns a directory for each of the Pod's volumes, by name.
func (s *sidecar) createVolumes(t *testing.T, pod podSpec) map[string]string {
	dirs := make(map[string]string)
	for _, volume := range pod.Volumes {
		dirs[volume.Name] = t.TempDir()
		if volume.Secret == nil {
			continue
		}
		if !volume.Secret.Optional {
			require.Contains(t, s.secrets, volume.Secret.SecretName, "the Pod cannot start without this Secret")
		}
		for key, value := range s.secrets[volume.Secret.SecretName] {
			const defaultMode = 0o644 // as in Kubernetes
			require.NoError(t, os.WriteFile(filepath.Join(dirs[volume.Name], key), []byte(value), defaultMode))
		}
	}
	return dirs
}

// start runs the sidecar until the test ends. Only its addresses and mount paths differ from pod.
func (s *sidecar) start(t *testing.T, pod podSpec) {
	require.Len(t, pod.InitContainers, 1)
	container, volumes := pod.InitContainers[0], s.createVolumes(t, pod)
	pairs := []string{
		"127.0.0.1", s.ip, "0.0.0.0", s.ip,
		":23790", fmt.Sprint(":", clientPort), ":23794", fmt.Sprint(":", metricsPort),
	}
	for _, mount := range container.VolumeMounts {
		pairs = append(pairs, mount.MountPath, volumes[mount.Name])
	}
	localize := strings.NewReplacer(pairs...).Replace

	var args []string
	for _, arg := range container.Args {
		args = append(args, localize(arg))
	}
	s.environ = []string{"PARALLAX_LISTEN_ADMIN_URLS=" + loopback.URL("http", s.ip, adminPort)}
	for _, variable := range container.Env {
		value, isSet := localize(variable.Value), true
		if from := variable.ValueFrom; from.ConfigMapKeyRef != nil {
			value, isSet = s.configMaps.lookUp(t, from.ConfigMapKeyRef)
		} else if from.SecretKeyRef != nil {
			value, isSet = s.secrets.lookUp(t, from.SecretKeyRef)
		}
		if isSet {
			s.environ = append(s.environ, variable.Name+"="+value)
		}
	}

	var log testutil.LogBuffer
	var err error
	s.process, err = process.Start(process.Spec{
		Path: harness.ParallaxPath(t), Args: args, Env: s.environ, Stderr: &log,
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		assert.NoError(t, s.process.Kill())
		if t.Failed() {
			t.Logf("the sidecar's log:\n%s", log.String())
		}
	})
}

// waitForStatus repeats the guide's last step until it has the given exit code and its output
// matches pattern.
func (s *sidecar) waitForStatus(t *testing.T, wantCode int, pattern string) {
	t.Helper()
	args := strings.Fields(sidecarStep(t, `exec deploy/app -c parallax -- parallax (status.*)`))
	path, want := harness.ParallaxPath(t), regexp.MustCompile(pattern)

	var out []byte
	defer func() { t.Logf("parallax status:\n%s", out) }()
	harness.Eventually(t, "the status to match "+pattern, func() bool {
		require.True(t, s.process.Running(), "the sidecar has exited")
		cmd := exec.CommandContext(t.Context(), path, args...)
		cmd.Env = s.environ
		out, _ = cmd.CombinedOutput() // the exit code is checked below
		return cmd.ProcessState.ExitCode() == wantCode && want.Match(out)
	})
}
