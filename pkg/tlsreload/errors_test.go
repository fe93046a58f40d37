package tlsreload

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The error for each kind of invalid file must name the file and the remedy,
// and must never contain any part of a private key.
func TestLoad_ErrorsNameFileAndOmitKeyMaterial(t *testing.T) {
	ca := newTestCA(t, "ca")
	valid, other := ca.issuePEM(t, nil, "parallax"), ca.issuePEM(t, nil, "other")
	block, _ := pem.Decode(valid.key)
	encrypted := pem.EncodeToMemory(&pem.Block{Type: "ENCRYPTED PRIVATE KEY", Bytes: block.Bytes[1:]})
	legacyEncrypted := pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY",
		Headers: map[string]string{"Proc-Type": "4,ENCRYPTED"}, Bytes: block.Bytes[1:]})
	corruptCert := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: block.Bytes})
	corruptKey := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: block.Bytes[:20]})

	for name, tt := range map[string]struct {
		cert, key, ca []byte // a file is not created if its content is nil
		want          string
	}{
		"no certificate file": {nil, valid.key, ca.pem,
			"certificate file CERT does not exist; check the path"},
		"no key file": {valid.cert, nil, ca.pem,
			"key file KEY does not exist; check the path"},
		"no CA file": {valid.cert, valid.key, nil,
			"CA file CA does not exist; check the path"},
		"empty certificate": {[]byte{}, valid.key, ca.pem,
			"certificate file CERT does not contain a certificate"},
		"certificate is not PEM": {block.Bytes, valid.key, ca.pem,
			"certificate file CERT does not contain a certificate"},
		"certificate is a key": {valid.key, valid.key, ca.pem,
			"certificate file CERT does not contain a certificate"},
		"certificate is damaged": {corruptCert, valid.key, ca.pem,
			"certificate file CERT is invalid: cannot parse certificate 1: x509"},
		"certificate truncated": {valid.cert[:len(valid.cert)-20], valid.key, ca.pem,
			"certificate file CERT is truncated or corrupt at PEM block 1;"},
		"chain truncated": {concat(valid.cert, other.cert[:99]), valid.key, ca.pem,
			"certificate file CERT is truncated or corrupt at PEM block 2;"},
		"empty key": {valid.cert, []byte{}, ca.pem,
			"key file KEY cannot be used with certificate file CERT"},
		"key is a certificate": {valid.cert, valid.cert, ca.pem,
			"found a certificate rather than a key"},
		"key is damaged": {valid.cert, corruptKey, ca.pem,
			"key file KEY cannot be used with certificate file CERT"},
		"key truncated": {valid.cert, valid.key[:len(valid.key)-30], ca.pem,
			"key file KEY cannot be used with certificate file CERT"},
		"key of another certificate": {valid.cert, other.key, ca.pem,
			"private key does not match public key; use the PEM-encoded private key that belongs to this " +
				"certificate"},
		"encrypted key": {valid.cert, encrypted, ca.pem,
			"the private key in KEY is encrypted with a passphrase"},
		"legacy encrypted key": {valid.cert, legacyEncrypted, ca.pem,
			"the private key in KEY is encrypted with a passphrase"},
		"empty CA": {valid.cert, valid.key, []byte{},
			"CA file CA does not contain a certificate"},
		"CA is a key": {valid.cert, valid.key, valid.key,
			"CA file CA does not contain a certificate"},
		"CA is damaged": {valid.cert, valid.key, concat(ca.pem, corruptCert),
			"CA file CA is invalid: cannot parse certificate 2: x509"},
		"CA truncated": {valid.cert, valid.key, concat(ca.pem, ca.pem[:200]),
			"CA file CA is truncated or corrupt at PEM block 2;"},
		"file too large": {bytes.Repeat([]byte("x"), maxFileSize+1), valid.key, ca.pem,
			"cannot read certificate file CERT: the file is larger than the limit of 8388608 bytes"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			paths := map[string]string{"CERT": filepath.Join(dir, "c"), "KEY": filepath.Join(dir, "k"),
				"CA": filepath.Join(dir, "a")}
			for placeholder, content := range map[string][]byte{"CERT": tt.cert, "KEY": tt.key, "CA": tt.ca} {
				if content != nil {
					mustWriteFile(t, paths[placeholder], content)
				}
			}
			want := strings.NewReplacer("file CERT", "file "+paths["CERT"], "KEY", paths["KEY"], "file CA",
				"file "+paths["CA"]).Replace(tt.want)
			_, serverErr := NewServer(ServerOptions{CertFile: paths["CERT"], KeyFile: paths["KEY"],
				TrustedCAFile: paths["CA"]})
			_, clientErr := NewClient(ClientOptions{Cert: paths["CERT"], Key: paths["KEY"], CACert: paths["CA"]})
			for _, err := range []error{serverErr, clientErr} {
				checkError(t, err, want)
				if err != nil {
					checkNoKeyMaterial(t, err.Error(), valid, other)
				}
			}
		})
	}
}

func concat(a, b []byte) []byte { return append(bytes.Clone(a), b...) }

// checkNoKeyMaterial fails the test if text contains a line from the private
// key of any of the pairs.
func checkNoKeyMaterial(t *testing.T, text string, pairs ...pemKeyPair) {
	t.Helper()
	for _, p := range pairs {
		for line := range strings.Lines(string(p.key)) {
			if line = strings.TrimSpace(line); !strings.HasPrefix(line, "---") && strings.Contains(text, line) {
				t.Errorf("the error contains key material: %s", text)
			}
		}
	}
}

func TestLoad_RejectsInvalidPaths(t *testing.T) {
	ca := newTestCA(t, "ca")
	valid := ca.issuePEM(t, nil, "parallax")
	volume := newSecretVolume(t, valid, ca.pem)
	for name, tt := range map[string]struct {
		options ServerOptions
		want    string
	}{
		"no key": {ServerOptions{CertFile: volume.certPath()},
			"certificate file " + volume.certPath() + " is configured without a private key"},
		"no cert": {ServerOptions{KeyFile: volume.keyPath()},
			"key file " + volume.keyPath() + " is configured without a certificate"},
		"PEM data as path": {ServerOptions{CertFile: volume.certPath(), KeyFile: string(valid.key)},
			"pass the path of a file"},
		"NUL in path": {ServerOptions{CertFile: "a\x00", KeyFile: volume.keyPath()}, "pass the path of a file"},
	} {
		_, err := NewServer(tt.options)
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: error: %v; want %q", name, err, tt.want)
			continue
		}
		checkNoKeyMaterial(t, err.Error(), valid)
	}
	_, err := NewClient(ClientOptions{Cert: volume.certPath()})
	checkError(t, err, "is configured without a private key")
	_, err = NewClient(ClientOptions{Key: volume.keyPath()})
	checkError(t, err, "is configured without a certificate")
}

func TestNewServer_ExplainsUnreadableFiles(t *testing.T) {
	ca := newTestCA(t, "ca")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
	t.Run("a directory", func(t *testing.T) {
		_, err := NewServer(ServerOptions{CertFile: volume.certPath(), KeyFile: volume.dir})
		checkError(t, err, "cannot read key file "+volume.dir+": is a directory")
	})
	t.Run("no permission", func(t *testing.T) {
		issued := ca.issuePEM(t, nil, "parallax")
		if os.Geteuid() == 0 {
			dropRoot(t) // root can read any file
		}
		volume := newSecretVolume(t, issued, ca.pem)
		require.NoError(t, os.Chmod(volume.keyPath(), 0))
		_, err := NewServer(ServerOptions{CertFile: volume.certPath(), KeyFile: volume.keyPath()})
		checkError(t, err,
			"cannot read key file "+volume.keyPath()+": permission denied; give read access")
	})
}

// dropRoot changes the effective user of the whole process until the test ends,
// so the test must not be parallel.
func dropRoot(t *testing.T) {
	t.Helper()
	const unprivilegedUID = 65534
	if err := syscall.Seteuid(unprivilegedUID); err != nil {
		testutil.MissingPrerequisite(t, "switching to an unprivileged user: %v", err)
	}
	t.Cleanup(func() {
		require.NoError(t, syscall.Seteuid(0))
	})
}

// Rejecting an expired certificate is up to the other side of the connection.
// Refusing to start would turn a warning into an outage.
func TestLoad_AcceptsExpiredCertificate(t *testing.T) {
	ca := newTestCA(t, "ca")
	expired := func(c *x509.Certificate) {
		c.NotBefore, c.NotAfter = time.Now().Add(-2*time.Hour), time.Now().Add(-time.Hour)
	}
	volume := newSecretVolume(t, ca.issuePEM(t, expired, "parallax"), ca.pem)
	if _, err := NewServer(ServerOptions{CertFile: volume.certPath(), KeyFile: volume.keyPath()}); err != nil {
		t.Error(err)
	}
	if _, err := NewClient(ClientOptions{Cert: volume.certPath(), Key: volume.keyPath()}); err != nil {
		t.Error(err)
	}
}
