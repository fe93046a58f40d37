// Package collect implements "parallax collect", which saves each member's
// status and snapshot to a diagnostic bundle before a cluster is repaired.
// Package bundle defines the format of that directory.
package collect

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/tlsreload"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/httpget"
	"github.com/etcd-parallax/parallax/internal/report"
)

// Options configures [Run]. It must not be copied after flags have been bound
// to it, because a run fills in the unset flags from the environment.
type Options struct {
	etcdclient.Target

	// BytesPerSecond limits the rate of reads from a member. Zero means no limit.
	BytesPerSecond int64
	// AdminURLs are the admin addresses of running Parallax instances. If empty,
	// the incident is not collected.
	AdminURLs []string
	// OutputFormat is "text" or "json".
	OutputFormat string
}

// DefaultBytesPerSecond is the recommended value for
// [Options.MaxReadBytesPerSecond].
const DefaultBytesPerSecond = 32 << 20

const (
	// responseTimeout limits the wait for a response, and for each chunk of a
	// snapshot.
	responseTimeout = 30 * time.Second
	// maxListedKeys limits the number of divergent keys that are named in
	// check.json. The snapshots contain all of them.
	maxListedKeys = 10_000

	// These files hold a member's responses to HTTP requests.
	versionFileName = "version.json"
	metricsFileName = "metrics.txt"
)

// Run collects a diagnostic bundle from the cluster at o.Target into dir, or
// continues an incomplete bundle there. It writes a report to stdout and
// progress messages to stderr. It returns an error unless the bundle is
// complete.
func Run(ctx context.Context, o *Options, dir string, stdout, stderr io.Writer) error {
	if err := o.LoadConnectionSettings(); err != nil {
		return err
	}
	incidentEntries, err := o.incidentEntries()
	if err != nil {
		return err
	}
	progress := cli.NewProgress(stderr)
	client, err := o.Connect(ctx, progress)
	if err != nil {
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeConnectionFailed, err)
	}
	defer client.Close()

	b, err := bundle.Open(dir, cluster.FormatID(client.View().ClusterID))
	if err != nil {
		return cli.UsageErrorf("cannot use the directory for the bundle: %w", err)
	}
	defer b.Close()
	if b.Path != filepath.Clean(dir) {
		progress.PrintOnce(fmt.Sprintf("%s already holds a complete bundle, so the new one is saved in %s",
			dir, b.Path))
	}

	startedAt := time.Now()
	members := slices.SortedFunc(slices.Values(client.View().MemberList()), func(a, b *pb.Member) int {
		return strings.Compare(a.GetName(), b.GetName())
	})
	sources := snapshotSources{}
	// Collect the most short-lived data first.
	err = b.Collect(ctx, slices.Concat(
		statusEntries(client, members),
		incidentEntries,
		o.snapshotEntries(client, members, b.Path, progress, sources),
		[]*bundle.Entry{o.checkResultBundleEntry(client, progress)},
	))
	if err == nil {
		err = recordLogPositions(ctx, b, sources)
	}
	progress.Clear()
	if err != nil {
		err = fmt.Errorf("failed to write the bundle to %s: %w", b.Path, err)
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeFileNotCollected, err)
	}
	return o.printReport(stdout, newReport(b, members, startedAt), ctx.Err() != nil)
}

// A fetchFunc requests the content of a bundle file from a member and writes it
// to w.
type fetchFunc func(ctx context.Context, m *cluster.Member, w io.Writer) error

// memberEntry returns the bundle entry for a file in a member's subdirectory.
// fetch is called only if the member is reachable when the file is collected.
func memberEntry(client *etcdclient.Cluster, listed *pb.Member, fileName string, fetch fetchFunc) *bundle.Entry {
	id := quorum.MemberID(listed.GetID())
	return &bundle.Entry{
		Path:       bundle.MemberDir(listed) + "/" + fileName,
		MemberName: etcdclient.MemberName(client.View(), id),
		WriteContent: func(ctx context.Context, w io.Writer) error {
			m := client.View().Member(id)
			if problem := client.MemberProblem(id); problem.Kind != "" {
				return errors.New(client.DescribeError(problem))
			}
			// m is nil if the member has only just been added.
			if m == nil || !m.LastProbe().Reachable {
				return errors.New("the member is unreachable")
			}
			return fetch(ctx, m, w)
		},
	}
}

// statusEntries returns the bundle entries for each member's status, member
// list, leases, version and metrics. They are cheap to fetch and change
// quickly.
func statusEntries(client *etcdclient.Cluster, members []*pb.Member) []*bundle.Entry {
	var entries []*bundle.Entry
	for _, listed := range members {
		add := func(fileName string, fetch fetchFunc) {
			entries = append(entries, memberEntry(client, listed, fileName, withResponseTimeout(fetch)))
		}
		add("status.json", func(ctx context.Context, m *cluster.Member, w io.Writer) error {
			return writeResponseJSON(w, m.Status(ctx))
		})
		if !listed.GetIsLearner() { // Learners reject these requests.
			add("members.json", func(ctx context.Context, m *cluster.Member, w io.Writer) error {
				return writeResponseJSON(w, m.MemberList(ctx))
			})
			add("leases.json", func(ctx context.Context, m *cluster.Member, w io.Writer) error {
				return writeResponseJSON(w, m.LeaseLeases(ctx))
			})
		}
		add(versionFileName, fetchHTTPPath(client, "/version"))
		add(metricsFileName, fetchHTTPPath(client, "/metrics"))
	}
	return entries
}

// withResponseTimeout wraps fetch so that it fails after responseTimeout, with
// an error that names the member's URL.
func withResponseTimeout(fetch fetchFunc) fetchFunc {
	return func(ctx context.Context, m *cluster.Member, w io.Writer) error {
		ctx, cancel := context.WithTimeoutCause(ctx, responseTimeout,
			fmt.Errorf("%s did not respond within %s", m.URL, responseTimeout))
		defer cancel()
		err := fetch(ctx, m, w)
		if err != nil && ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return err
	}
}

// writeResponseJSON writes a member's response in the format of "etcdctl -w
// json".
func writeResponseJSON[T any](w io.Writer, resp cluster.Response[T]) error {
	if resp.Err != nil {
		return errors.New(status.Convert(resp.Err).Message())
	}
	if resp.IDMismatch {
		return errors.New("a different member responded at this member's address")
	}
	return cli.NewJSONEncoder(w, "  ").Encode(resp.Body)
}

// fetchHTTPPath returns a fetchFunc that downloads an HTTP path, such as
// "/metrics", from a member's client URL.
func fetchHTTPPath(client *etcdclient.Cluster, path string) fetchFunc {
	return func(ctx context.Context, m *cluster.Member, w io.Writer) error {
		from, err := endpoint.Parse(endpoint.Server, m.URL)
		if err != nil {
			return err
		}
		return download(ctx, from, path, client.TLSFiles, w)
	}
}

// download copies the body of an HTTP GET response to w. It fails if the body
// is larger than 64 MiB.
func download(ctx context.Context, from endpoint.Endpoint, path string, tlsFiles *tlsreload.Client, w io.Writer) error {
	const maxSize = 64 << 20
	body, err := httpget.Get(ctx, from, path, tlsFiles)
	if err != nil {
		return fmt.Errorf("failed to download %s%s: %w", from, path, err)
	}
	defer body.Close()

	size, err := io.Copy(w, io.LimitReader(body, maxSize+1))
	if err == nil && size > maxSize {
		return fmt.Errorf("%s%s: the response is larger than %s; download it separately",
			from, path, cli.FormatSize(maxSize))
	}
	return err
}

// incidentEntries returns the bundle entries for the divergence log and the
// divergent keys of a running Parallax instance. It returns nil without
// --admin.
func (o *Options) incidentEntries() ([]*bundle.Entry, error) {
	if len(o.AdminURLs) == 0 {
		return nil, nil
	}
	endpoints, err := cli.ParseEndpoints("--admin", o.AdminURLs, tlsreload.ClientOptions{})
	if err != nil {
		return nil, err
	}
	// Do not present the etcd client certificate to the admin listener.
	tlsFiles, err := tlsreload.NewClient(tlsreload.ClientOptions{})
	if err != nil {
		return nil, err
	}

	newEntry := func(fileName, urlPath string) *bundle.Entry {
		return &bundle.Entry{Path: fileName, WriteContent: func(ctx context.Context, w io.Writer) error {
			return downloadFromAny(ctx, endpoints, urlPath, tlsFiles, w)
		}}
	}
	return []*bundle.Entry{
		newEntry("divergence-log.jsonl", "/v1/log"),
	}, nil
}

// downloadFromAny tries the endpoints in order, and writes the first complete
// response to w. All attempts together are limited to responseTimeout.
func downloadFromAny(
	ctx context.Context, endpoints []endpoint.Endpoint, path string, tlsFiles *tlsreload.Client, w io.Writer,
) error {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()

	var failures []string
	for _, from := range endpoints {
		// Buffer the body, so that a partial response never reaches w.
		var body bytes.Buffer
		if err := download(ctx, from, path, tlsFiles, &body); err != nil {
			failures = append(failures, err.Error())
			continue
		}
		_, err := body.WriteTo(w)
		return err
	}
	return errors.New(strings.Join(failures, "; "))
}

// snapshotEntries returns the bundle entry for each member's snapshot. When an
// entry is collected, it adds its member to sources.
func (o *Options) snapshotEntries(
	client *etcdclient.Cluster, members []*pb.Member, bundleDir string, progress *cli.Progress, sources snapshotSources,
) []*bundle.Entry {
	var entries []*bundle.Entry
	for _, listed := range members {
		path := bundle.MemberDir(listed) + "/" + bundle.SnapshotFileName
		fetch := func(ctx context.Context, m *cluster.Member, w io.Writer) error {
			name := etcdclient.MemberName(client.View(), m.ID)
			dbSize := m.LastProbe().Status.GetDbSize()
			if err := CheckFreeSpace(bundleDir, dbSize); err != nil {
				return err
			}

			progress.PrintOnce(fmt.Sprintf("saving a snapshot of %s (%s)", name, cli.FormatSize(dbSize)))
			sources[path] = snapshotSource{member: m, statusBefore: requestStatus(ctx, m)}
			return DownloadSnapshot(ctx, m, w, o.BytesPerSecond, func(received int64) {
				progress.Update(fmt.Sprintf("saving a snapshot of %s: received %s of %s",
					name, cli.FormatSize(received), cli.FormatSize(dbSize)))
			})
		}
		entries = append(entries, memberEntry(client, listed, bundle.SnapshotFileName, fetch))
	}
	return entries
}

// snapshotSources maps the bundle path of each snapshot that this run requested
// to the member that it came from.
type snapshotSources map[string]snapshotSource

// A snapshotSource is a member and its status just before its snapshot was
// requested.
type snapshotSource struct {
	member       *cluster.Member
	statusBefore statusResponse
}

type statusResponse = cluster.Response[*pb.StatusResponse]

func requestStatus(ctx context.Context, m *cluster.Member) statusResponse {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	return m.Status(ctx)
}

// recordLogPositions records in the manifest which snapshots of this run are
// known to come from the same raft log. That holds for members that still
// respond on the same connection as before their snapshot, because restoring
// the cluster in between would have restarted them.
func recordLogPositions(ctx context.Context, b *bundle.Bundle, sources snapshotSources) error {
	captureID := 1
	for _, entry := range b.Files {
		captureID = max(captureID, entry.SnapshotBatchID+1)
	}

	isValid := func(resp statusResponse) bool { return resp.Err == nil && !resp.EpochChanged && !resp.IDMismatch }
	for _, entry := range b.Files {
		source, fromThisRun := sources[entry.Path]
		if !fromThisRun || entry.MissingReason != "" {
			continue
		}
		before, after := source.statusBefore, requestStatus(ctx, source.member)
		if isValid(before) && isValid(after) && before.Epoch == after.Epoch {
			entry.LogPosition = bundle.LogPosition{
				AppliedIndex:    before.Body.GetRaftAppliedIndex(),
				SnapshotBatchID: captureID,
			}
		}
	}
	return b.SaveManifest()
}

// CheckFreeSpace returns an error unless dir has room for twice the size of the
// snapshot. The margin matters because etcd may be writing to the same disk.
func CheckFreeSpace(dir string, snapshotSize int64) error {
	var stat syscall.Statfs_t
	if err := syscall.Statfs(dir, &stat); err != nil {
		return fmt.Errorf("failed to determine the free disk space in %s: %w", dir, err)
	}
	if free := float64(stat.Bavail) * float64(stat.Bsize); free < 2*float64(snapshotSize) {
		return fmt.Errorf("not enough disk space: Parallax requires twice the snapshot size of %s, but %s has only "+
			"%s free; free up space, or choose a directory on another disk",
			cli.FormatSize(snapshotSize), dir, cli.FormatSize(int64(free)))
	}
	return nil
}

// DownloadSnapshot streams a member's snapshot to w. The last chunk is the
// SHA-256 checksum of the others; it is verified and, as with etcdctl, also
// written to w. A bytesPerSecond of zero means no rate limit.
func DownloadSnapshot(
	ctx context.Context, m *cluster.Member, w io.Writer, bytesPerSecond int64, onProgress func(totalBytes int64),
) error {
	release, err := m.AcquireRequestSlot(ctx)
	if err != nil {
		return err
	}
	defer release()

	const burstBytes = 1 << 20 // etcd's chunks are much smaller than this.
	limiter := rate.NewLimiter(rate.Inf, burstBytes)
	if bytesPerSecond > 0 {
		limiter.SetLimit(rate.Limit(bytesPerSecond))
	}

	// The idle timer runs only while waiting for the member.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	idleTimer := time.AfterFunc(responseTimeout, func() {
		cancel(fmt.Errorf("the snapshot download from %s stalled for %s", m.URL, responseTimeout))
	})
	defer idleTimer.Stop()

	streamError := func(err error) error {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return fmt.Errorf("failed to download a snapshot from %s: %s", m.URL, status.Convert(err).Message())
	}
	stream, err := m.Snapshot(ctx)
	if err != nil {
		return streamError(err)
	}

	var (
		lastChunk  []byte
		totalBytes int64
	)
	hash := sha256.New()
	for {
		idleTimer.Reset(responseTimeout)
		resp, err := stream.Recv()
		idleTimer.Stop()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return streamError(err)
		}

		// Hash each chunk only once the next has arrived, to exclude the checksum.
		hash.Write(lastChunk)
		lastChunk = resp.GetBlob()
		if _, err := w.Write(lastChunk); err != nil {
			return err
		}
		totalBytes += int64(len(lastChunk))
		onProgress(totalBytes)
		if err := limiter.WaitN(ctx, min(len(lastChunk), burstBytes)); err != nil {
			return streamError(err)
		}
	}

	if !bytes.Equal(lastChunk, hash.Sum(nil)) {
		return fmt.Errorf("the snapshot received from %s does not match its checksum", m.URL)
	}
	return nil
}

// checkResultBundleEntry returns the bundle entry for a comparison of all keys
// on the live members. A later run does not repeat it for members that were
// unreachable, because their snapshots can be compared instead.
func (o *Options) checkResultBundleEntry(client *etcdclient.Cluster, progress *cli.Progress) *bundle.Entry {
	return &bundle.Entry{Path: bundle.CheckResultFileName, WriteContent: func(ctx context.Context, w io.Writer) error {
		return check.WriteJSON(ctx, client, w, o.BytesPerSecond, maxListedKeys, progress)
	}}
}
