package chart

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/internal/process"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

const (
	chartDir = "../../deploy/helm/parallax"

	// entrypoint and imageUser are those of the image; see the Dockerfile.
	entrypoint = "/usr/local/bin/parallax"
	imageUser  = 65532

	// podIP is the address at which the tests connect to a Pod. It is not
	// 127.0.0.1, so a listener that is private to the Pod cannot be reached.
	podIP = "127.0.2.1"

	// sufficientOpenFiles is enough for the default --max-connections.
	sufficientOpenFiles = 32768

	// terminationGracePeriod is the default of Kubernetes.
	terminationGracePeriod = 30 * time.Second
)

// An object holds the fields that the tests use from a rendered object of any
// kind.
type object struct {
	Kind     string
	Metadata struct{ Name string }
	Spec     struct {
		Template    podTemplate
		JobTemplate struct {
			Spec struct{ Template podTemplate }
		} `yaml:"jobTemplate"`
		VolumeClaimTemplates []object `yaml:"volumeClaimTemplates"`
		Ports                []struct {
			Name       string
			TargetPort string `yaml:"targetPort"`
		}
	}
}

type podTemplate struct{ Spec podSpec }

type podSpec struct {
	Containers      []container
	Volumes         []volume
	SecurityContext securityContext `yaml:"securityContext"`
}

type securityContext struct {
	RunAsUser  uint32 `yaml:"runAsUser"`
	RunAsGroup uint32 `yaml:"runAsGroup"`
	FSGroup    uint32 `yaml:"fsGroup"`
}

type container struct {
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   *struct {
			SecretKeyRef struct{ Name, Key string } `yaml:"secretKeyRef"`
		} `yaml:"valueFrom"`
	}
	Ports []struct {
		Name          string
		ContainerPort int `yaml:"containerPort"`
	}
	VolumeMounts []struct {
		Name      string
		MountPath string `yaml:"mountPath"`
	} `yaml:"volumeMounts"`
	SecurityContext securityContext `yaml:"securityContext"`
	ReadinessProbe  probe           `yaml:"readinessProbe"`
}

type probe struct {
	HTTPGet struct{ Path, Port string } `yaml:"httpGet"`
}

type volume struct {
	Name    string
	isClaim bool
	Secret  *struct {
		SecretName  string `yaml:"secretName"`
		DefaultMode uint32 `yaml:"defaultMode"`
		Items       []struct{ Key, Path string }
	}
}

// secrets maps the names of Secrets to their data.
type secrets map[string]map[string]string

func (s secrets) value(t *testing.T, name, key string) string {
	t.Helper()
	value, ok := s[name][key]
	if !ok {
		t.Fatalf("the Pod refers to key %q of Secret %q, which does not exist", key, name)
	}
	return value
}

// render returns the objects of a release of the chart.
func render(t *testing.T, helm, valuesFile, mode string) []object {
	t.Helper()
	args := []string{"template", "parallax", chartDir, "--values=" + valuesFile, "--set=mode=" + mode}
	// The container inherits the open file limit of this host. The proxy logs
	// a warning if that is too low for the default --max-connections.
	var limit syscall.Rlimit
	must(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	if mode == "proxy" && limit.Max < sufficientOpenFiles {
		args = append(args, "--set=extraArgs={--max-connections=100}")
	}

	var stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), helm, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("helm template: %v\n%s", err, &stderr)
	}
	var objects []object
	for decoder := yaml.NewDecoder(bytes.NewReader(out)); ; {
		var o object
		err := decoder.Decode(&o)
		if errors.Is(err, io.EOF) {
			return objects
		}
		must(t, err)
		objects = append(objects, o)
	}
}

// workloadPod returns the Pod that the controller of the release's workload
// would create.
func workloadPod(t *testing.T, objects []object) podSpec {
	t.Helper()
	for _, o := range objects {
		for _, spec := range []podSpec{o.Spec.Template.Spec, o.Spec.JobTemplate.Spec.Template.Spec} {
			if len(spec.Containers) != 1 {
				continue
			}
			for _, claim := range o.Spec.VolumeClaimTemplates {
				spec.Volumes = append(spec.Volumes, volume{Name: claim.Metadata.Name, isClaim: true})
			}
			return spec
		}
	}
	t.Fatal("the release has no workload with exactly one container")
	return podSpec{}
}

// A pod is the running container of a release.
type pod struct {
	*process.Process
	container      container
	objects        []object
	stdout, stderr testkit.LogBuffer
}

// startPod runs the container of a release as the kubelet would, and kills it
// when the test finishes. Its root directory contains only the binary,
// /etc/hosts and the volumes, and only the volumes can be writable.
func startPod(t *testing.T, objects []object, available secrets) *pod {
	t.Helper()
	spec := workloadPod(t, objects)
	p := &pod{container: spec.Containers[0], objects: objects}

	root := t.TempDir()
	must(t, os.Chmod(root, 0o755))
	program, err := binary.Parallax(t.Context(), false)
	must(t, err)
	writeFile(t, filepath.Join(root, entrypoint), readFile(t, program), 0o755)
	writeFile(t, filepath.Join(root, "etc/hosts"), readFile(t, "/etc/hosts"), 0o644)
	for _, mount := range p.container.VolumeMounts {
		i := slices.IndexFunc(spec.Volumes, func(v volume) bool { return v.Name == mount.Name })
		if i < 0 {
			t.Fatalf("the Pod has no volume %q", mount.Name)
		}
		createVolume(t, filepath.Join(root, mount.MountPath), spec.Volumes[i], spec.SecurityContext.FSGroup, available)
	}

	variables := p.environment(t, available)
	var env []string
	for name, value := range variables {
		env = append(env, name+"="+value)
	}
	command := p.container.Command
	if command == nil {
		command = []string{entrypoint}
	}
	var args []string
	for _, arg := range slices.Concat(command[1:], p.container.Args) {
		args = append(args, expand(arg, variables))
	}

	podContext, containerContext := spec.SecurityContext, p.container.SecurityContext
	credential := &syscall.Credential{
		Uid: cmp.Or(containerContext.RunAsUser, podContext.RunAsUser, imageUser),
		Gid: cmp.Or(containerContext.RunAsGroup, podContext.RunAsGroup, imageUser),
	}
	if podContext.FSGroup != 0 {
		credential.Groups = []uint32{podContext.FSGroup}
	}
	p.Process, err = process.Start(process.Spec{
		Root: root, Path: command[0], Args: args, Credential: credential,
		Env: env, DropEnvPrefixes: []string{""},
		Stdout: &p.stdout, Stderr: &p.stderr,
	})
	must(t, err)
	t.Cleanup(func() {
		if err := errors.Join(p.Kill(), testkit.CheckNoCrash([]byte(p.stderr.String()))); err != nil {
			t.Error(err)
		}
		t.Logf("arguments: %q\nvariables: %q\nstdout:\n%s\nstderr:\n%s",
			args, slices.Sorted(maps.Keys(variables)), p.stdout.String(), p.stderr.String())
	})
	return p
}

// environment returns the variables of the container.
func (p *pod) environment(t *testing.T, available secrets) map[string]string {
	t.Helper()
	variables := map[string]string{}
	for _, v := range p.container.Env {
		if v.ValueFrom == nil {
			variables[v.Name] = expand(v.Value, variables)
			continue
		}
		variables[v.Name] = available.value(t, v.ValueFrom.SecretKeyRef.Name, v.ValueFrom.SecretKeyRef.Key)
	}
	return variables
}

var variableReference = regexp.MustCompile(`\$\((\w+)\)`)

// expand replaces each $(NAME) in s for which a variable is defined.
func expand(s string, variables map[string]string) string {
	return variableReference.ReplaceAllStringFunc(s, func(reference string) string {
		if value, ok := variables[strings.Trim(reference, "$()")]; ok {
			return value
		}
		return reference
	})
}

// createVolume creates the content of a volume in dir, with the owners and
// permissions that the kubelet sets.
func createVolume(t *testing.T, dir string, v volume, fsGroup uint32, available secrets) {
	t.Helper()
	must(t, os.MkdirAll(dir, 0o755))
	if v.isClaim {
		// A new file system is writable only by root, unless fsGroup is set.
		if fsGroup != 0 {
			must(t, errors.Join(os.Chown(dir, 0, int(fsGroup)), os.Chmod(dir, 0o775|os.ModeSetgid)))
		}
		return
	}
	if v.Secret == nil {
		t.Fatalf("volume %q has a type that this test does not implement", v.Name)
	}

	mode := os.FileMode(cmp.Or(v.Secret.DefaultMode, 0o644))
	if fsGroup != 0 {
		mode |= 0o440
	}
	keysByPath := map[string]string{}
	for _, item := range v.Secret.Items {
		keysByPath[item.Path] = item.Key
	}
	if len(keysByPath) == 0 {
		for key := range available[v.Secret.SecretName] {
			keysByPath[key] = key
		}
	}
	for path, key := range keysByPath {
		// The kubelet publishes each file through a symbolic link.
		target := filepath.Join("..data", path)
		writeFile(t, filepath.Join(dir, target), available.value(t, v.Secret.SecretName, key), mode)
		must(t, os.Chown(filepath.Join(dir, target), 0, int(fsGroup)))
		must(t, os.Symlink(target, filepath.Join(dir, path)))
	}
}

// address returns the address of a container port, given its name or number.
func (p *pod) address(t *testing.T, port string) string {
	t.Helper()
	for _, declared := range p.container.Ports {
		if port == declared.Name || port == strconv.Itoa(declared.ContainerPort) {
			return fmt.Sprintf("%s:%d", podIP, declared.ContainerPort)
		}
	}
	t.Fatalf("the container has no port %q", port)
	return ""
}

// serviceAddress returns the address to which the release's Service forwards
// the named port.
func (p *pod) serviceAddress(t *testing.T, name string) string {
	t.Helper()
	for _, o := range p.objects {
		for _, port := range o.Spec.Ports {
			if o.Kind == "Service" && port.Name == name {
				return p.address(t, port.TargetPort)
			}
		}
	}
	t.Fatalf("the release has no Service with a port %q", name)
	return ""
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	must(t, err)
	return string(content)
}

func writeFile(t *testing.T, path, content string, mode os.FileMode) {
	t.Helper()
	must(t, os.MkdirAll(filepath.Dir(path), 0o755))
	must(t, os.WriteFile(path, []byte(content), mode))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
