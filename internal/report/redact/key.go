package redact

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/etcd-parallax/parallax/config/atomicfile"
	"github.com/etcd-parallax/parallax/config/secretfile"
	"github.com/etcd-parallax/parallax/config/trust"
)

const (
	// hmacKeySize is the size in bytes of the HMAC-SHA-256 key.
	hmacKeySize = 32

	// maxKeyFileSize limits how much of the key file is read.
	maxKeyFileSize = 1 << 10
)

// LoadOrCreateHMACKey returns the HMAC key with which values are hashed. The key
// is stored in dir, so that hashes from different runs can be compared. If it
// does not exist, it is created with mode 0600.
//
// It returns an error, and does not replace the file, if the key is malformed or
// other users can read it. Silently replacing it would make equal values appear
// to differ, and a leaked key would allow guesses at values to be tested. Errors
// never contain the key (the confidentiality guarantee in
// docs/design/guarantees.md).
func LoadOrCreateHMACKey(dir string) ([]byte, error) {
	if err := trust.MkdirAll(dir); err != nil {
		return nil, err
	}
	path := filepath.Join(dir, "hash.key")
	key, err := secretfile.Read("hash key", path, maxKeyFileSize)
	switch {
	case err == nil && len(key) == hmacKeySize:
		return key, nil
	case err == nil:
		return nil, fmt.Errorf("hash key file %s has %d bytes instead of %d; "+
			"restore it from a backup, or delete it to generate a new key",
			path, len(key), hmacKeySize)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}

	key = make([]byte, hmacKeySize)
	rand.Read(key) // documented never to fail

	// If another process has created the key in the meantime, both use that key.
	err = atomicfile.Create(path, atomicfile.Bytes(key))
	if errors.Is(err, fs.ErrExist) {
		return LoadOrCreateHMACKey(dir)
	}
	if err != nil {
		return nil, err
	}
	return key, nil
}
