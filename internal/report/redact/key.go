package redact

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

const (
	// hmacKeySize is the size in bytes of the HMAC-SHA-256 key.
	hmacKeySize = 32

	// maxKeyFileSize limits how much of the key file is read.
	maxKeyFileSize = 1 << 10
)

// LoadOrCreateHMACKey returns the 32-byte HMAC key for hashing etcd values. The key is stored in
// dir/hash.key, so that hashes from different runs can be compared. If necessary, dir is created,
// and so is the file, with mode 0600. Concurrent callers get the same key, even across processes.
//
// If the file is malformed or other users can read it, LoadOrCreateHMACKey returns an error and
// leaves the file alone. Silently replacing the key would make equal values appear to differ, and a
// leaked key would let an attacker test guesses against the hashes. Errors never contain the key
// (see the confidentiality guarantee in docs/design/guarantees.md).
func LoadOrCreateHMACKey(dir string) ([]byte, error) {
	if err := trust.MkdirAll(dir); err != nil {
		return nil, err
	}

	path := filepath.Join(dir, "hash.key")
	key, err := safefile.ReadSecret("hash key", path, maxKeyFileSize)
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

	// Create never overwrites a file. If another process won the race, load its key instead.
	err = safefile.Create(path, safefile.Bytes(key))
	if errors.Is(err, fs.ErrExist) {
		return LoadOrCreateHMACKey(dir)
	}
	if err != nil {
		return nil, err
	}
	return key, nil
}
