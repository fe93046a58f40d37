package eventlog

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/etcd-parallax/parallax/config/smallfile"
)

// A storage persists the state file for the next process.
type storage interface {
	// acquire locks the storage and returns the content of the file, which is
	// nil if there is none. It fails with errLocked if another process holds
	// the lock.
	acquire() (content []byte, err error)

	// write durably and atomically replaces the content of the file.
	write(content []byte) error

	// release unlocks the storage.
	release()
}

// A dirStorage keeps the state file in a subdirectory of the data directory.
type dirStorage struct {
	dir      string
	lockFile *os.File
}

const (
	subdirName    = "divergence-log"
	stateFileName = "state.json"
)

// A stateFile is the JSON format of the newest entry on disk. Its fields share
// one file so that a crash cannot leave them inconsistent with each other.
type stateFile struct {
	Schema string          `json:"schema"`
	Seq    int64           `json:"seq"`
	State  json.RawMessage `json:"state,omitempty"`
	Line   string          `json:"line"` // served again after a restart
}

// maxValidSeq is the highest sequence number that is accepted from disk. It
// leaves room to keep counting within the integers that JavaScript can
// represent exactly.
const maxValidSeq = 1 << 52

// maxLockHolderLen limits how much of the lock file is quoted in an error.
const maxLockHolderLen = 200

var (
	errLocked = errors.New("another Parallax instance is using this data directory; this instance takes over when " +
		"the other exits, so give each its own --data-dir if both should keep running")
	errUnrecognizedFile = errors.New("the file was written by another program or another version of Parallax; " +
		"move it out of the data directory")
)

func (s *dirStorage) path() string {
	return filepath.Join(s.dir, stateFileName)
}

func (s *dirStorage) acquire() (content []byte, err error) {
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return nil, err
	}
	lockFile, err := openAndLock(filepath.Join(s.dir, "lock"))
	if err != nil {
		return nil, err
	}

	content, err = os.ReadFile(s.path())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, errors.Join(fmt.Errorf("%s: %w", s.path(), err), lockFile.Close())
	}

	s.lockFile = lockFile
	return content, nil
}

// encodeStateFile returns the content of the state file for e.
func encodeStateFile(e entry, schema string) ([]byte, error) {
	content, err := json.Marshal(stateFile{
		Schema: schema, Seq: e.seq, State: e.stateForNextProcess, Line: string(e.line),
	})
	return append(content, '\n'), err
}

// decodeStateFile returns the entry in a state file, or a zero entry if content
// is nil. It returns errUnrecognizedFile if the file has a different schema. Any
// other error means that the file is damaged.
func decodeStateFile(content []byte, schema string) (entry, error) {
	if content == nil {
		return entry{}, nil
	}

	// The fields of another schema may have other types, in which case Unmarshal
	// returns an error but still sets Schema.
	var file stateFile
	err := json.Unmarshal(content, &file)
	switch {
	case file.Schema != "" && file.Schema != schema:
		return entry{}, errUnrecognizedFile
	case err != nil:
		return entry{}, err
	case file.Schema == "":
		return entry{}, errors.New("the file has no schema field")
	case file.Seq <= 0 || file.Seq > maxValidSeq:
		return entry{}, fmt.Errorf("the file has the invalid sequence number %d", file.Seq)
	case !strings.HasSuffix(file.Line, "\n") || !json.Valid([]byte(file.Line)):
		return entry{}, errors.New("the saved event is not a complete line of JSON")
	}
	return entry{seq: file.Seq, line: []byte(file.Line), stateForNextProcess: file.State}, nil
}

// write atomically replaces the state file. It fails with fs.ErrNotExist if the
// lock file has been deleted, because another process may have recreated the
// directory and locked a new file.
func (s *dirStorage) write(content []byte) error {
	lockedInfo, err := s.lockFile.Stat()
	if err != nil {
		return err
	}
	if currentInfo, err := os.Stat(s.lockFile.Name()); err != nil || !os.SameFile(lockedInfo, currentInfo) {
		return fmt.Errorf("directory %s was deleted while Parallax was using it: %w",
			s.dir, errors.Join(fs.ErrNotExist, err))
	}
	return smallfile.WriteAtomic(s.path(), content)
}

func (s *dirStorage) release() {
	s.lockFile.Close()
}

// openAndLock opens a lock file and takes an exclusive lock on it, which lasts
// until the file is closed or the process exits. It also works on a read-only
// file system if the file exists. The file records the process that holds the
// lock, so that other processes can name it in their errors.
func openAndLock(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if errors.Is(err, syscall.EROFS) {
		f, err = os.Open(path)
	}
	if err != nil {
		return nil, err
	}

	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		defer f.Close()
		if !errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, fmt.Errorf("failed to lock %s: %w", path, err)
		}
		// The file may be empty if the holder is rewriting it right now.
		holder, _ := io.ReadAll(io.LimitReader(f, maxLockHolderLen))
		return nil, fmt.Errorf("%s is locked by %s: %w", path,
			cmp.Or(strings.TrimSpace(string(holder)), "an unknown process"), errLocked)
	}

	// The content is only informational, so errors are ignored.
	host, _ := os.Hostname()
	if f.Truncate(0) == nil {
		_, _ = fmt.Fprintf(f, "process %d on %s\n", os.Getpid(), host)
	}
	return f, nil
}
