package binary

import (
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
)

// DisableTestCache prevents the go command from caching the result of the running test
// binary. It does nothing in other programs, and is safe for concurrent use.
//
// The go command reuses a result if the test binary is unchanged, along with
// the files that it read in its own module. That ignores the programs that a
// test runs, and the source of Parallax, which is in another module. Test
// binaries log the files that they read, and the go command caches no result
// without that log, so DisableTestCache deletes it.
func DisableTestCache() error {
	logFlag := flag.Lookup("test.testlogfile")
	if logFlag == nil || logFlag.Value.String() == "" {
		return nil
	}
	if err := os.Remove(logFlag.Value.String()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("disable the test cache: %w", err)
	}
	return nil
}
