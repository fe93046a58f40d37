package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
	"github.com/etcd-parallax/parallax/e2e/parallax"
)

// docsWorkDir is the working directory for commands taken from the
// documentation.
const docsWorkDir = "/etc/reader"

// setUpDocsWorkDir creates docsWorkDir with the files that the documented
// commands refer to: the deploy directory, etcd's CA certificate, and a client
// certificate and key.
func setUpDocsWorkDir() error {
	deployDir, err := filepath.Abs("../deploy")
	if err != nil {
		return err
	}
	err = os.Mkdir(docsWorkDir, 0o700)
	for name, target := range map[string]string{
		"deploy":  deployDir,
		"ca.crt":  "/etc/kubernetes/pki/etcd/ca.crt",
		"tls.crt": "/etc/kubernetes/pki/apiserver-etcd-client.crt",
		"tls.key": "/etc/kubernetes/pki/apiserver-etcd-client.key",
	} {
		err = errors.Join(err, os.Symlink(target, filepath.Join(docsWorkDir, name)))
	}
	return err
}

// runDocumented runs the first command in docs/kubernetes.md that has the given
// prefix and suffix. The command may be in a code block or in inline code.
// It is split at white space and run in docsWorkDir, without a shell.
func (r runner) runDocumented(ctx context.Context, prefix, suffix string) error {
	document, err := os.ReadFile("../docs/kubernetes.md")
	if err != nil {
		return err
	}
	pattern := regexp.QuoteMeta(prefix) + "[^`\n]*" + regexp.QuoteMeta(suffix)
	match := regexp.MustCompile("(?m)(?:^ *|`)(" + pattern + ")(?:$|`)").FindSubmatch(document)
	if match == nil {
		return fmt.Errorf("docs/kubernetes.md has no command %s … %s", prefix, suffix)
	}

	r.workDir = docsWorkDir // r is a copy
	args := strings.Fields(string(match[1]))
	return r.run(ctx, args[0], args[1:]...)
}

// testCertificateRenewal renews Parallax's certificates with the kubeadm
// commands in docs/runbook.md, and checks that Parallax loads the new ones
// without a restart.
func (r runner) testCertificateRenewal(ctx context.Context) error {
	runbook, err := os.ReadFile("../docs/runbook.md")
	if err != nil {
		return err
	}
	matches := regexp.MustCompile(`role="([a-z]+)":\s+kubeadm certs renew ([a-z-]+)`).FindAllSubmatch(runbook, -1)
	if len(matches) != 2 {
		return fmt.Errorf("docs/runbook.md renews %d certificates, want 2 (listener and member)", len(matches))
	}

	for _, match := range matches {
		role, kubeadmCertName := string(match[1]), string(match[2])
		oldExpiry, err := certificateExpiry(ctx, role)
		if err != nil {
			return err
		}
		if err := r.run(ctx, "kubeadm", "certs", "renew", kubeadmCertName); err != nil {
			return err
		}
		err = waitFor(ctx, "Parallax to use the new certificate", func() error {
			expiry, err := certificateExpiry(ctx, role)
			if err == nil && expiry <= oldExpiry {
				err = fmt.Errorf("the %s certificate still expires at %v", role, expiry)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	command.Logf("Parallax has loaded the certificates that kubeadm renewed")
	return nil
}

// certificateExpiry returns the Unix time at which the certificate that
// Parallax uses for the given role expires.
func certificateExpiry(ctx context.Context, role string) (float64, error) {
	samples, err := scrapeMetrics(ctx)
	label := fmt.Sprintf("role=%q", role)
	return parallax.Sum(samples, "parallax_tls_certificate_expiry_timestamp_seconds", label, `type="leaf"`), err
}
