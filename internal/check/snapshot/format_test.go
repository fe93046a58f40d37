package snapshot

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestOpen_NamesContainerFormats(t *testing.T) {
	for _, tc := range []struct{ header, wantCommand string }{
		{strings.Repeat("\x00", 257) + "ustar\x0000", "tar -xf"},
		{strings.Repeat("\x00", 257) + "ustar  \x00", "tar -xf"},
		{"PK\x03\x04", "unzip"},
		{"\x1f\x8b\x08", "gzip -dc"},
		{"\x28\xb5\x2f\xfd", "zstd -dc"},
		{"\xfd7zXZ\x00", "xz -dc"},
		{"age-encryption.org/v1\n", "age --decrypt"},
		{"-----BEGIN AGE ENCRYPTED FILE-----\n", "age --decrypt"},
		{"-----BEGIN PGP MESSAGE-----\n", "gpg "},
		{"\x85\x01\x8c\x03", "gpg "}, // RSA, legacy packet format
		{"\x84\x5e\x03", "gpg "},     // ECDH, legacy packet format
		{"\x8c\x0d\x04", "gpg "},     // passphrase
		{"\xc1\xc0\x4c\x03", "gpg "}, // RSA, current packet format
		{"\x89PNG\r\n", ""},
	} {
		path := filepath.Join(t.TempDir(), "backup")
		if err := os.WriteFile(path, append([]byte(tc.header), make([]byte, 10_000)...), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := Open(t.Context(), path, nil)
		fileErr, ok := errors.AsType[*Error](err)
		if !ok || fileErr.NeedsUnpacking != (tc.wantCommand != "") ||
			!strings.Contains(fileErr.Message, tc.wantCommand) {
			t.Errorf("header %q: error = %#v, want the command %q", tc.header, err, tc.wantCommand)
		}
	}
}
