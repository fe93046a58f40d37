package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
)

// kubectlRunCommand matches a "kubectl run" command in docs/statefulset.md,
// which extends to the end of its code block.
var kubectlRunCommand = regexp.MustCompile("(?m)^kubectl -n demo run [^`]*")

// testKubectlRun submits the two "kubectl run" commands in docs/statefulset.md.
// An ordinary namespace must accept both. As the page describes, a namespace with
// the restricted Pod Security level must accept only the second.
func (r runner) testKubectlRun(ctx context.Context) error {
	page, err := os.ReadFile("../docs/statefulset.md")
	if err != nil {
		return err
	}
	commands := kubectlRunCommand.FindAllString(string(page), -1)
	if len(commands) != 2 {
		return fmt.Errorf("docs/statefulset.md has %d kubectl run commands, want 2", len(commands))
	}
	basic, restricted := commands[0], commands[1]

	if err := r.run(ctx, "kubectl", "create", "namespace", "demo"); err != nil {
		return err
	}
	if err := r.run(ctx, "kubectl", "create", "serviceaccount", "default", "--namespace=demo"); err != nil {
		return err
	}
	for _, text := range commands {
		if err := r.submitPod(ctx, text); err != nil {
			return err
		}
	}

	err = r.run(ctx, "kubectl", "label", "namespace", "demo", "pod-security.kubernetes.io/enforce=restricted")
	if err != nil {
		return err
	}
	// The admission plugin reads the label from a cache.
	err = waitFor(ctx, "the restricted level to reject the basic Pod", func() error {
		err := r.submitPod(ctx, basic)
		switch {
		case err == nil:
			return errors.New("the Pod was accepted")
		case strings.Contains(err.Error(), "violates PodSecurity"):
			return nil
		}
		return err
	})
	if err != nil {
		return err
	}
	if err := r.submitPod(ctx, restricted); err != nil {
		return err
	}
	command.Logf("kube-apiserver accepts the kubectl run commands in docs/statefulset.md")
	return nil
}

// submitPod runs a "kubectl run" command as a server-side dry run, because no
// kubelet would start the Pod. It checks that the overrides have preserved the
// container's image and arguments.
func (r runner) submitPod(ctx context.Context, text string) error {
	const dryRun = `--dry-run=server -o jsonpath='{.spec.containers[*].image} {.spec.containers[*].args[0]}'`
	script := `IMAGE=parallax; "$0"` + strings.Replace(strings.TrimPrefix(text, "kubectl"), "--rm -i", dryRun, 1)
	out, err := r.output(ctx, nil, "sh", "-ec", script, r.binaries["kubectl"])
	if err == nil && string(out) != "parallax check" {
		return fmt.Errorf("the Pod's image and first argument are %q, want parallax and check", out)
	}
	return err
}
