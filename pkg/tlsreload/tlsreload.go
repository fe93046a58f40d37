package tlsreload

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/pkg/safefile"
)

// maxFileSize is many times the size of a Linux distribution's CA bundle, which
// is about 250 KiB. A larger file must have been configured by mistake.
const maxFileSize = 8 << 20

// Expiry holds the expiration times of the files that are in use. A time is
// zero if the file is not configured or does not expire.
type Expiry struct {
	Cert time.Time // when the leaf certificate expires
	CA   time.Time // the earliest expiration time of the CA certificates
	CRL  time.Time // the earliest NextUpdate of the revocation lists
}

// These constants index the files of a fileLoader. The CRL must be last, because Reload selects the
// other files with hashes[:crlFileIndex].
const (
	certFileIndex = iota
	keyFileIndex
	caFileIndex
	crlFileIndex
	numFiles
)

// A fileLoader reads a set of TLS files and builds a tls.Config from them. It
// implements reloading for both Server and Client.
//
// The paths and functions never change after construction. Handshakes read current without taking
// mu, so they never wait for a reload.
type fileLoader struct {
	// A path is empty if that file is not configured.
	certPath, keyPath, caPath, crlPath string

	buildConfig func(parsedFiles) *tls.Config
	checkName   func(commonName string) error // can reject the certificate; may be nil

	mu      sync.Mutex                  // serializes calls to Reload
	current atomic.Pointer[loadedState] // nil until the first successful load
}

// A loadedState is the immutable result of loading the files.
type loadedState struct {
	config *tls.Config
	expiry Expiry

	// hashes holds the SHA-256 of each file, and is used to detect changes. An
	// entry is zero if the file is not configured, or is an unreadable CRL.
	hashes [numFiles][sha256.Size]byte

	// revoked is the set of revoked certificates that is being enforced. If
	// crlErr is set, the CRL file is unusable and revoked is from an earlier
	// load.
	revoked revokedSet
	crlErr  error
}

// parsedFiles holds the decoded contents of the TLS files.
type parsedFiles struct {
	cert    *tls.Certificate    // nil if no certificate file is configured
	cas     []*x509.Certificate // nil if no CA file is configured
	revoked revokedSet
}

// caPool returns a pool of the CAs, or nil if no CA file is configured.
func (p *parsedFiles) caPool() *x509.CertPool {
	if p.cas == nil {
		return nil
	}
	pool := x509.NewCertPool()
	for _, ca := range p.cas {
		pool.AddCert(ca)
	}
	return pool
}

// Loaded reports whether the files have been loaded successfully at least once.
func (l *fileLoader) Loaded() bool { return l.current.Load() != nil }

// Expiry returns the expiration times of the files that are currently in use.
func (l *fileLoader) Expiry() Expiry {
	if state := l.current.Load(); state != nil {
		return state.expiry
	}
	return Expiry{}
}

// currentConfig returns the configuration in use, or nil if the files have not
// been loaded yet.
func (l *fileLoader) currentConfig() *tls.Config {
	if state := l.current.Load(); state != nil {
		return state.config
	}
	return nil
}

// Reload reads the files again, and reports whether that resulted in a new
// configuration for future handshakes. It is safe for concurrent use.
//
// After an error the old certificates stay in use, with one exception. If only
// the CRL is unusable, the old CRL stays in force but the other files are still
// replaced, so changed can be true while err is not nil.
//
// Changes are detected by content and not by modification time, which can go
// backward when kubelet swaps a symbolic link.
func (l *fileLoader) Reload() (changed bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	old := l.current.Load()

	next := new(loadedState)

	var contents [numFiles][]byte
	for i, file := range [numFiles]struct{ kind, path string }{
		certFileIndex: {"certificate", l.certPath},
		keyFileIndex:  {"key", l.keyPath},
		caFileIndex:   {"CA", l.caPath},
		crlFileIndex:  {"revocation list", l.crlPath},
	} {
		if file.path == "" {
			continue
		}
		contents[i], err = readFile(file.kind, file.path)
		switch {
		case err == nil:
			next.hashes[i] = sha256.Sum256(contents[i])
		case i == crlFileIndex:
			// An unreadable CRL must not block the renewal of a certificate.
			next.crlErr = err
		default:
			return false, err
		}
	}

	// Fast path: no file has changed. Keep reporting a bad CRL until it is fixed.
	if old != nil && next.hashes == old.hashes {
		return false, old.crlErr
	}

	parsed, err := l.parseCertsAndKey(contents[certFileIndex], contents[keyFileIndex], contents[caFileIndex])
	if err != nil {
		return false, err
	}
	if parsed.cert != nil {
		next.expiry.Cert = parsed.cert.Leaf.NotAfter
	}
	for _, ca := range parsed.cas {
		next.expiry.CA = earliestNonZero(next.expiry.CA, ca.NotAfter)
	}

	if l.crlPath != "" && next.crlErr == nil {
		next.revoked, next.expiry.CRL, next.crlErr = parseCRL(l.crlPath, contents[crlFileIndex], l.caPath, parsed.cas)
	}
	if next.crlErr != nil {
		// Keep enforcing the previous CRL. On the first load there is none, so fail instead of
		// admitting revoked clients.
		if old == nil {
			return false, next.crlErr
		}
		next.revoked = old.revoked
		next.expiry.CRL = old.expiry.CRL
	}
	parsed.revoked = next.revoked

	// A new tls.Config invalidates all session tickets. Keep the old one if the
	// only change is a reissued CRL that revokes the same certificates, which
	// may happen daily.
	changed = old == nil ||
		!slices.Equal(next.hashes[:crlFileIndex], old.hashes[:crlFileIndex]) ||
		!maps.Equal(next.revoked, old.revoked)
	if changed {
		next.config = l.buildConfig(parsed)
	} else {
		next.config = old.config
	}
	l.current.Store(next)
	return changed, next.crlErr
}

// parseCertsAndKey parses the contents of all configured files except the CRL.
func (l *fileLoader) parseCertsAndKey(certPEM, keyPEM, caPEM []byte) (parsed parsedFiles, err error) {
	if l.certPath != "" {
		// tls.X509KeyPair parses only the leaf, and would accept a half-written chain. Validate the
		// whole file first.
		if _, err = ParseCertificates("certificate", l.certPath, certPEM); err != nil {
			return parsed, err
		}
		if parsed.cert, err = l.parseKeyPair(certPEM, keyPEM); err != nil {
			return parsed, err
		}
	}

	if parsed.cert != nil && l.checkName != nil {
		if err = l.checkName(parsed.cert.Leaf.Subject.CommonName); err != nil {
			return parsed, err
		}
	}

	if l.caPath != "" {
		parsed.cas, err = ParseCertificates("CA", l.caPath, caPEM)
	}
	return parsed, err
}

// earliestNonZero returns the earlier of a and b, ignoring a zero time.
func earliestNonZero(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

// parseKeyPair combines a certificate, which has already been validated, with
// its private key.
//
// Key material must never be logged (the confidentiality guarantee in
// docs/design/guarantees.md). The errors of crypto/tls are safe to wrap,
// because they name only PEM block types and the kind of mismatch.
func (l *fileLoader) parseKeyPair(certPEM, keyPEM []byte) (*tls.Certificate, error) {
	pair, err := tls.X509KeyPair(cleanPEM(certPEM), cleanPEM(keyPEM))
	if err != nil {
		// This word occurs in the PEM type of an encrypted PKCS #8 key, and in
		// the Proc-Type header of the legacy format.
		if bytes.Contains(keyPEM, []byte("ENCRYPTED")) {
			return nil, fmt.Errorf("the private key in %s is encrypted with a passphrase, which Parallax does "+
				"not support; decrypt it with \"openssl pkey\"", l.keyPath)
		}
		return nil, fmt.Errorf("key file %s cannot be used with certificate file %s: %w; use the PEM-encoded "+
			"private key that belongs to this certificate", l.keyPath, l.certPath, err)
	}
	return &pair, nil
}

// readFile returns the content of the file at path. Its errors state the kind
// of file and, for common causes, how to fix the problem.
func readFile(kind, path string) ([]byte, error) {
	// A revocation list in DER starts with the byte 0x30, so ReadText leaves it unchanged.
	content, _, err := safefile.ReadText(path, maxFileSize)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("%s file %s does not exist; check the path", kind, path)
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("cannot read %s file %s: %w; give read access to the user that runs Parallax (UID "+
			"%d)",
			kind, path, err, os.Geteuid())
	case err != nil:
		return nil, fmt.Errorf("cannot read %s file %s: %w", kind, path, err)
	}
	return content, nil
}

// initialLoad validates the paths and, unless lazy is true, loads the files.
func (l *fileLoader) initialLoad(lazy bool) error {
	if err := l.validatePaths(); err != nil {
		return err
	}
	if lazy {
		return nil
	}
	_, err := l.Reload()
	return err
}

// validatePaths checks the configured paths without opening any file.
func (l *fileLoader) validatePaths() error {
	for _, path := range []string{l.certPath, l.keyPath, l.caPath, l.crlPath} {
		if strings.Contains(path, "-----BEGIN") || strings.ContainsAny(path, "\n\x00") {
			// The path may be the content of a private key, so it must not be
			// included in the error.
			return errors.New("a TLS flag contains the content of a certificate or key; pass the path of a file " +
				"instead")
		}
	}

	switch {
	case l.certPath != "" && l.keyPath == "":
		return fmt.Errorf("certificate file %s is configured without a private key; specify the key file too",
			l.certPath)
	case l.certPath == "" && l.keyPath != "":
		return fmt.Errorf("key file %s is configured without a certificate; specify the certificate file too",
			l.keyPath)
	}
	return nil
}
