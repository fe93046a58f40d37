package divergencelog

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// integerRange returns the integers from first to last, inclusive.
func integerRange(first, last int64) (numbers []int64) {
	for n := first; n <= last; n++ {
		numbers = append(numbers, n)
	}
	return numbers
}

// After logrotate has truncated the file with its copytruncate option, the next
// line must be written at the start of the file.
func TestFile_WritesAtStartAfterTruncation(t *testing.T) {
	file := &File{Path: filepath.Join(t.TempDir(), "log")}
	_, firstWriteErr := file.Write([]byte("1\n"))
	truncateErr := os.Truncate(file.Path, 0)
	_, secondWriteErr := file.Write([]byte("2\n"))
	require.NoError(t, errors.Join(firstWriteErr, truncateErr, secondWriteErr, file.Close()))
	if got, err := os.ReadFile(file.Path); err != nil || string(got) != "2\n" {
		t.Errorf("got content %q and error %v, want only the second line", got, err)
	}
}

// Under any sequence of log rotations and restarts, each line must appear
// exactly once and be complete.
func TestFile_LosesNoLinesDuringRotation(t *testing.T) {
	parent := t.TempDir()
	rapid.Check(t, func(rt *rapid.T) {
		dir, err := os.MkdirTemp(parent, "")
		require.NoError(t, err)
		path := filepath.Join(dir, "log")
		file, written := &File{Path: path}, int64(0)

		anyOperation := rapid.SampledFrom([]string{"write", "write", "move", "reopen", "restart"})
		for i, op := range rapid.SliceOfN(anyOperation, 1, 20).Draw(rt, "operations") {
			switch op {
			case "write":
				for range rapid.IntRange(1, 20).Draw(rt, "lines") {
					written++
					_, err := fmt.Fprintf(file, "%d\n", written)
					require.NoError(t, err)
				}
			case "move":
				err := os.Rename(path, fmt.Sprintf("%s-%d", path, i))
				if err != nil && !errors.Is(err, fs.ErrNotExist) {
					t.Fatal(err)
				}
			case "reopen":
				file.Reopen()
				_, err := os.Stat(path)
				require.NoError(rt, err, "Reopen did not create a new file")
			case "restart":
				_ = file.Close()
				file = &File{Path: path}
			}
		}
		_ = file.Close()

		var combined []byte
		names, _ := filepath.Glob(path + "*")
		for _, name := range names {
			content, err := os.ReadFile(name)
			require.NoError(t, err)
			combined = append(combined, content...)
		}
		got := parseNumberedLines(t, combined)
		slices.Sort(got)
		if !slices.Equal(got, integerRange(1, written)) {
			rt.Errorf("got lines %v in %d files, want 1 to %d", got, len(names), written)
		}
		_ = os.RemoveAll(dir)
	})
}

// parseNumberedLines returns the integer on each line of content. It fails the
// test if a line is incomplete.
func parseNumberedLines(t *testing.T, content []byte) (numbers []int64) {
	t.Helper()
	for line := range bytes.Lines(content) {
		n, err := strconv.ParseInt(strings.TrimSuffix(string(line), "\n"), 10, 64)
		if err != nil || line[len(line)-1] != '\n' {
			t.Fatalf("malformed line: %q", line)
		}
		numbers = append(numbers, n)
	}
	return numbers
}

// RLIMIT_FSIZE simulates a disk that fills up in the middle of a line: the
// kernel writes the part that fits and rejects the rest.
func TestFile_RemovesPartialLineAfterFailedWrite(t *testing.T) {
	signal.Ignore(syscall.SIGXFSZ)
	defer signal.Reset(syscall.SIGXFSZ)
	path := filepath.Join(t.TempDir(), "divergence.ndjson")
	line := []byte(strings.Repeat("w", 99) + "\n")
	file := &File{Path: path}
	defer func() { _ = file.Close() }()
	_, err := file.Write(nil)
	require.NoError(t, err)
	_, err = file.Write(line)
	require.NoError(t, err)

	var originalLimit syscall.Rlimit
	require.NoError(t, syscall.Getrlimit(syscall.RLIMIT_FSIZE, &originalLimit))
	lowLimit := syscall.Rlimit{Cur: 150, Max: originalLimit.Max}
	require.NoError(t, syscall.Setrlimit(syscall.RLIMIT_FSIZE, &lowLimit))
	n, err := file.Write(line)
	require.NoError(t, syscall.Setrlimit(syscall.RLIMIT_FSIZE, &originalLimit))

	if n != 0 || !errors.Is(err, syscall.EFBIG) {
		t.Errorf("Write() = %d, %v; want 0, EFBIG", n, err)
	}
	if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, line) {
		t.Errorf("got content %q and error %v, want only the first line", got, err)
	}
}

func TestFile_TerminatesPartialLineOnOpen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "divergence.ndjson")
	require.NoError(t, os.WriteFile(path, []byte("{}\n{\"schema\":\"par"), 0o600))
	file := &File{Path: path}

	// Opening the file a second time must not add another newline.
	for range 2 {
		_, err := file.Write(nil)
		require.NoError(t, err)
		require.NoError(t, file.Close())
	}
	_, err := file.Write([]byte("{}\n"))
	require.NoError(t, err)
	require.NoError(t, file.Close())

	const want = "{}\n{\"schema\":\"par\n{}\n"
	if got, _ := os.ReadFile(path); string(got) != want {
		t.Errorf("got content %q, want %q", got, want)
	}
}

func TestFile_DoesNotBlockOnFIFOWithoutReader(t *testing.T) {
	path := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	if _, err := (&File{Path: path}).Write(nil); !errors.Is(err, syscall.ENXIO) {
		t.Errorf("got error %v, want ENXIO", err)
	}
}
