package check

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// A saveDir is the directory of --save. Another user may be able to redirect its path at any time,
// so all access goes through the open handle.
type saveDir struct {
	root *os.Root
	// isSaved and lastErr are indexed by member ID. Each pass saves the members again. If a later
	// attempt fails, the complete snapshot of the earlier pass remains, and still counts.
	isSaved map[string]bool
	lastErr map[string]error
}

func createSaveDir(path string) (*saveDir, error) {
	root, err := trust.CreatePrivateDir(path)
	if err != nil {
		return nil, err
	}
	return &saveDir{root: root, isSaved: map[string]bool{}, lastErr: map[string]error{}}, nil
}

// download saves a member's snapshot and then reads the file, so that this pass compares exactly
// what was saved. The report may still describe an earlier pass, whose file this call replaces.
func (s *saveDir) download(ctx context.Context, d database.Download, pool *database.Pool) (*database.DB, error) {
	id := d.Member.ID.String()
	name := report.SnapshotFileName(d.Member.Name, id)
	if err := safefile.ReplaceIn(s.root, name, func(file *os.File) error { return d.Copy(ctx, file) }); err != nil {
		s.lastErr[id] = err
		// A full disk must not prevent the comparison, so download again, into memory only.
		return d.Read(ctx, pool)
	}
	s.isSaved[id] = true

	file, err := s.root.Open(name)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	// database.Read takes no context, so an interrupt stops it by closing the file.
	stop := context.AfterFunc(ctx, func() { _ = file.Close() })
	defer stop()
	return database.Read(bufio.NewReaderSize(file, 1<<20), pool)
}

func (s *saveDir) writeReport(r *report.Report) error {
	return safefile.ReplaceIn(s.root, "report.json", func(file *os.File) error { return r.WriteJSON(file) })
}

// saveError returns the error with which a check exits if anything was not saved, or nil.
func saveError(r *report.Report) error {
	var failures []string
	for _, reason := range r.InconclusiveReasons {
		if reason.Code == report.CodeSaveFailed {
			failures = append(failures, reason.Message)
		}
	}
	if failures == nil {
		return nil
	}
	return cli.ExitError{Code: cli.ExitSaveFailed, Err: fmt.Errorf("--save failed:\n%s", strings.Join(failures, "\n"))}
}
