package testutil

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// PrivateCopy returns a temporary copy of the directory dir that only its owner can access. Parallax
// refuses some of its files if other users can read them, as they can in a checkout.
func PrivateCopy(t testing.TB, dir string) string {
	t.Helper()
	copied := t.TempDir()
	require.NoError(t, os.CopyFS(copied, os.DirFS(dir)))
	require.NoError(t, filepath.WalkDir(copied, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			return os.Chmod(path, 0o700)
		}
		return os.Chmod(path, 0o600)
	}))
	return copied
}

// DecodeWhole decodes a JSON document that an earlier release has stored. It fails the test if T drops
// or changes any of the document's fields, as [AssertKeepsJSON] does.
func DecodeWhole[T any](t testing.TB, stored []byte) (value T) {
	t.Helper()
	require.NoError(t, json.Unmarshal(stored, &value))
	AssertKeepsJSON(t, stored, value)
	return value
}

// AssertKeepsJSON fails the test unless the JSON encoding of loaded has every field of stored, with the
// same value. It may have further fields, so adding a field passes, but renaming a field fails.
func AssertKeepsJSON(t testing.TB, stored []byte, loaded any) {
	t.Helper()
	saved, err := json.Marshal(loaded)
	require.NoError(t, err)
	decode := func(data []byte) (document any) {
		decoder := json.NewDecoder(bytes.NewReader(data))
		decoder.UseNumber() // a float64 would round IDs
		require.NoError(t, decoder.Decode(&document))
		return document
	}
	assertContains(t, "", decode(stored), decode(saved))
}

func assertContains(t testing.TB, path string, stored, saved any) {
	t.Helper()
	switch stored := stored.(type) {
	case map[string]any:
		object, _ := saved.(map[string]any)
		for name, value := range stored {
			if assert.Contains(t, object, name, "the stored field %s.%s is lost", path, name) {
				assertContains(t, path+"."+name, value, object[name])
			}
		}
	case []any:
		array, _ := saved.([]any)
		if assert.Len(t, array, len(stored), "the stored field %s has changed", path) {
			for i, value := range stored {
				assertContains(t, fmt.Sprintf("%s[%d]", path, i), value, array[i])
			}
		}
	default:
		assert.Equal(t, stored, saved, "the stored field %s has changed", path)
	}
}
