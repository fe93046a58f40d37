package check

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
)

// openBundle opens the snapshots in a diagnostic bundle, and names each after
// its member. A missing snapshot, and any file that does not match the
// manifest's checksum, is returned as an additional file whose problem is set.
// wasDivergent is true if the live members were found to be divergent when the
// bundle was collected. The caller must call closeFiles.
func (o *Options) openBundle(
	ctx context.Context, dir string, progress *cli.Progress,
) (files []*snapshotFile, wasDivergent bool, err error) {
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, false, cli.UsageErrorf("cannot read the directory: %w", err)
	}
	defer root.Close()

	manifest, err := bundle.ReadManifest(root)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, false, cli.UsageErrorf("%s is neither an etcd data directory nor a directory written by "+
			"\"parallax collect\". If it contains snapshot files, pass their paths instead", cli.EscapeText(dir))
	case err != nil:
		return nil, false, cli.UsageErrorf("%w", err)
	}

	var snapshots, problemFiles []*snapshotFile
	addProblem := func(name, problem string) {
		problemFiles = append(problemFiles, newUnusableFile(name, report.CodeBundleMismatch, problem))
	}
	for _, entry := range manifest.Files {
		path := filepath.Join(dir, entry.Path)
		switch isSnapshot := filepath.Base(path) == bundle.SnapshotFileName; {
		case isSnapshot && entry.MissingReason != "":
			addProblem(entry.MemberName, "has no snapshot in this directory: "+entry.MissingReason)

		case isSnapshot:
			// Opening a snapshot verifies its own checksum and computes its hash.
			file := o.openFile(ctx, path, snapshots, progress)
			if file.reader != nil {
				if file.reader.SHA256 == entry.SHA256 {
					file.LogPosition = entry.LogPosition
				} else {
					// The file is a valid snapshot, but not the collected one.
					addProblem(path, "has been modified since it was collected")
				}
			}
			file.Name = entry.MemberName
			file.FileCollectedAt.Time = entry.CollectedAt
			if slices.ContainsFunc(snapshots, func(other *snapshotFile) bool { return other.Name == file.Name }) {
				// Two members have the same name. The directory includes the ID.
				file.Name = filepath.Dir(entry.Path)
			}
			snapshots = append(snapshots, file)

		case entry.MissingReason == "":
			switch checksum, err := bundle.Checksum(root, entry.Path); {
			case err != nil:
				addProblem(entry.Path, "cannot be read: "+err.Error())
			case checksum != entry.SHA256:
				addProblem(entry.Path, "has been modified since it was collected")
			case entry.Path == bundle.CheckResultFileName:
				wasDivergent = savedResultIsDivergent(root)
			}
		}
	}
	return append(snapshots, problemFiles...), wasDivergent, nil
}

// savedResultIsDivergent reports whether the check result in a bundle shows that
// the live members had diverged. Not every divergence is visible in snapshots.
func savedResultIsDivergent(root *os.Root) bool {
	const maxSize = 256 << 20
	file, err := bundle.OpenRegular(root, bundle.CheckResultFileName)
	if err != nil {
		return false
	}
	defer file.Close()

	var saved struct{ Status report.Status }
	if err := json.NewDecoder(io.LimitReader(file, maxSize)).Decode(&saved); err != nil {
		return false
	}
	return saved.Status == report.StatusDivergent
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// WriteJSON compares all keys on all members, and writes the report to w as
// JSON. "parallax collect" uses it to add check.json to a bundle.
//
// Up to maxListed divergent keys are listed, and the names of Secrets are not
// redacted. A positive bytesPerSecond can lower the default read rate, but
// cannot raise it.
func WriteJSON(
	ctx context.Context, client *etcdclient.Cluster, w io.Writer, bytesPerSecond int64, maxListed int,
	progress *cli.Progress,
) error {
	o := Options{
		Target:         *client.Target,
		RedactionFlags: cli.RedactionFlags{ShowSecrets: true},
		BytesPerSecond: DefaultBytesPerSecond,
		MaxListed:      maxListed,
	}
	if bytesPerSecond > 0 {
		o.BytesPerSecond = min(o.BytesPerSecond, bytesPerSecond)
	}
	res, err := o.compare(ctx, client, progress)
	if err != nil {
		return err
	}
	return res.WriteJSON(w)
}
