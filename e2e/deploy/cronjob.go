package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// imageRoot is where the release image is unpacked. It is on a tmpfs that
// disappears with the node.
const imageRoot = "/var/lib/image"

// podSpec holds the fields of a Kubernetes PodSpec that are needed to run its
// container.
type podSpec struct {
	Containers []struct {
		Args         []string
		VolumeMounts []struct{ Name, MountPath string }
	}
	Volumes []struct {
		Name     string
		HostPath struct{ Path, Type string }
	}
}

// testCronJob creates a Job from the "parallax check" CronJob, and checks that
// its command reaches etcd. The node has no Job controller or container
// runtime, so the test runs the command itself, in a chroot that contains only
// the release image and the Pod's volumes.
func (r runner) testCronJob(ctx context.Context) error {
	if err := r.runDocumented(ctx, "kubectl apply", "/check"); err != nil {
		return err
	}
	if err := r.runDocumented(ctx, "kubectl -n kube-system create job", "parallax-check-now"); err != nil {
		return err
	}
	specJSON, err := r.output(ctx, nil, "kubectl", "get", "job", "parallax-check-now", "--namespace=kube-system",
		"--output=jsonpath={.spec.template.spec}")
	if err != nil {
		return err
	}
	var pod podSpec
	if err := json.Unmarshal(specJSON, &pod); err != nil {
		return err
	}

	entrypoint, err := r.unpackImage(ctx, "../bin/parallax-image.tar", imageRoot)
	if err != nil {
		return err
	}
	if err := mountVolumes(pod, imageRoot); err != nil {
		return err
	}
	args := slices.Concat(entrypoint, pod.Containers[0].Args)
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir = "/"
	cmd.Env = []string{}
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: imageRoot}

	// The cluster has only one member, so there is nothing to compare it with.
	// The output, not the exit status, shows whether the command reached it.
	out, runErr := cmd.CombinedOutput()
	if err := testkit.CheckNoCrash(out); err != nil {
		return err
	}
	if !bytes.Contains(out, []byte("the cluster has only one member")) {
		return errors.Join(runErr, fmt.Errorf("unexpected output from the CronJob's command:\n%s", out))
	}
	command.Logf("the CronJob's command reached etcd with the mounted certificates")
	return r.runDocumented(ctx, "kubectl -n kube-system delete job", "parallax-check-now")
}

// mountVolumes bind-mounts the hostPath volumes of the Pod's first container
// under root, which must not contain these mounts already.
func mountVolumes(pod podSpec, root string) error {
	hostPaths := map[string]struct{ Path, Type string }{}
	for _, volume := range pod.Volumes {
		hostPaths[volume.Name] = volume.HostPath
	}
	for _, mount := range pod.Containers[0].VolumeMounts {
		source := hostPaths[mount.Name].Path
		target := filepath.Join(root, mount.MountPath)
		var err error
		switch volumeType := hostPaths[mount.Name].Type; volumeType {
		case "File":
			err = errors.Join(os.MkdirAll(filepath.Dir(target), 0o755), os.WriteFile(target, nil, 0o600))
		case "DirectoryOrCreate":
			err = errors.Join(os.MkdirAll(source, 0o755), os.MkdirAll(target, 0o755))
		default:
			err = fmt.Errorf("volume %s has the unsupported hostPath type %q", mount.Name, volumeType)
		}
		if err != nil {
			return err
		}
		if err := syscall.Mount(source, target, "", syscall.MS_BIND|syscall.MS_REC, ""); err != nil {
			return fmt.Errorf("mount %s: %w", target, err)
		}
	}
	return nil
}

// ociDocument combines the fields that unpackImage needs from three kinds of
// OCI JSON document: an index, an image manifest and an image configuration.
type ociDocument struct {
	Manifests []struct {
		Digest   string
		Platform struct{ Architecture string }
	}
	Layers []struct{ Digest string }
	Config struct {
		Digest     string
		Entrypoint []string
	}
}

func readOCIDocument(path string) (ociDocument, error) {
	var doc ociDocument
	content, err := os.ReadFile(path)
	if err != nil {
		return doc, err
	}
	err = json.Unmarshal(content, &doc)
	return doc, err
}

// unpackImage extracts the image for the host's architecture from an OCI image
// layout archive into the new directory root, and returns its entrypoint.
func (r runner) unpackImage(ctx context.Context, archive, root string) (entrypoint []string, err error) {
	layoutDir := root + ".oci"
	if err := errors.Join(os.Mkdir(root, 0o755), os.Mkdir(layoutDir, 0o755)); err != nil {
		return nil, err
	}
	if err := r.run(ctx, "tar", "--extract", "--file="+archive, "--directory="+layoutDir); err != nil {
		return nil, err
	}
	blobPath := func(digest string) string {
		return filepath.Join(layoutDir, "blobs", strings.Replace(digest, ":", "/", 1))
	}

	// The archive's index refers to the image's index, which in turn lists one
	// manifest per platform. Follow the references down to a manifest.
	doc, err := readOCIDocument(filepath.Join(layoutDir, "index.json"))
	for err == nil && len(doc.Manifests) > 0 {
		digest := doc.Manifests[0].Digest
		for _, manifest := range doc.Manifests {
			if manifest.Platform.Architecture == runtime.GOARCH {
				digest = manifest.Digest
			}
		}
		doc, err = readOCIDocument(blobPath(digest))
	}
	if err != nil {
		return nil, err
	}

	for _, layer := range doc.Layers {
		if err := r.run(ctx, "tar", "--extract", "--file="+blobPath(layer.Digest), "--directory="+root); err != nil {
			return nil, err
		}
	}
	config, err := readOCIDocument(blobPath(doc.Config.Digest))
	return config.Config.Entrypoint, err
}
