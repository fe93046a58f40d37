package diagnose

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/smallfile"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair"
)

// repairFile is the persisted state of one repair. It is stored as JSON next to
// the diagnostic bundle, and contains no keys or values.
type repairFile struct {
	Schema    string     `json:"schema"`
	ClusterID cluster.ID `json:"cluster_id"`
	StartedAt time.Time  `json:"started_at"`
	// Endpoints lists the endpoints that the first run of diagnose was given.
	Endpoints []string `json:"endpoints"`
	// RaftIndex is the highest commit index seen during the repair. Every later
	// leader of the same cluster has the log up to that index.
	RaftIndex uint64 `json:"raft_index"`
	// Ended is true once the repair is complete or is no longer needed.
	Ended    bool            `json:"ended"`
	Progress repair.Progress `json:"progress"`
	// Installation describes how etcd is installed on the local host. It is
	// saved because it cannot be detected once a repair step has moved the
	// static Pod manifest away.
	Installation config.LocalInstallation `json:"installation"`

	// path is where the file is stored. It is empty until a plan is saved.
	path string
}

const (
	repairFileSchema = "parallax.repair/v1"

	// These time layouts turn the start time of a repair into the names of its
	// repair file and its diagnostic bundle.
	repairFileNameLayout = "repair-20060102-150405.json"
	bundleDirNameLayout  = "evidence-20060102-150405"

	// repairFileMaxAge is how long after its last update a repair file is still
	// resumed. An older file may mark members for replacement that have been
	// repaired since.
	repairFileMaxAge = 24 * time.Hour

	// resumedMonitorDuration is the default --duration once a repair has
	// decided which members to keep.
	resumedMonitorDuration = 2 * time.Second
)

// findUnfinishedRepair returns the newest repair file in dir that has not ended
// and satisfies match, or nil if there is none.
func findUnfinishedRepair(dir string, match func(*repairFile) bool) (*repairFile, error) {
	entries, err := os.ReadDir(dir) // sorted by name, and therefore by time
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("failed to search --dir for a repair in progress: %w", err)
	}
	for _, entry := range slices.Backward(entries) {
		if !strings.HasPrefix(entry.Name(), "repair-") || !strings.HasSuffix(entry.Name(), ".json") {
			continue
		}
		path := filepath.Join(dir, entry.Name())
		file, err := readRepairFile(path)
		if err != nil {
			return nil, fmt.Errorf("the repair file %s is damaged or was written by a newer version of Parallax "+
				"(%w); move it to another directory to start the repair from the beginning", path, err)
		}
		if !file.Ended && match(file) {
			return file, nil
		}
	}
	return nil, nil
}

// readRepairFile reads and validates the saved state of a repair.
func readRepairFile(path string) (*repairFile, error) {
	const maxSize = 16 << 20
	data, _, err := smallfile.Read(path, maxSize)
	if err != nil {
		return nil, err
	}
	file := &repairFile{path: path}
	if err := json.Unmarshal(data, file); err != nil {
		return nil, err
	}
	if file.Schema != repairFileSchema {
		return nil, fmt.Errorf("unknown schema %q", file.Schema)
	}
	if err := file.Progress.Validate(); err != nil {
		return nil, err
	}
	return file, nil
}

func (f *repairFile) save() error {
	data, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return err
	}
	return smallfile.WriteAtomic(f.path, append(data, '\n'))
}

// needsFullScan reports whether the pending step of the repair is to compare
// all keys. f may be nil.
func (f *repairFile) needsFullScan() bool {
	return f != nil && f.isPending(repair.ActionFullScan)
}

// isPending reports whether the step that the previous run printed has the
// given action.
func (f *repairFile) isPending(action repair.Action) bool {
	return f.Progress.PendingStep != nil && f.Progress.PendingStep.Action == action
}

// mentionsEndpoint reports whether e is an endpoint with which the repair
// began, or the client URL of one of its members.
func (f *repairFile) mentionsEndpoint(e endpoint.Endpoint) bool {
	url := e.String()
	return slices.Contains(f.Endpoints, url) ||
		slices.ContainsFunc(f.Progress.KnownMembers, func(m repair.Member) bool { return m.ClientURL == url })
}

// resumeRepair returns the unfinished repair of the cluster at the configured
// endpoints, or nil if there is none. If the members to keep have been decided,
// it also changes o to connect only to those members and to make the run short.
func (o *Options) resumeRepair(ctx context.Context) (*repairFile, error) {
	file, err := findUnfinishedRepair(o.StateDir, func(f *repairFile) bool {
		return slices.ContainsFunc(o.Seeds, f.mentionsEndpoint) && !o.endpointsLeadToOtherCluster(ctx, f)
	})
	if file == nil {
		return nil, err
	}
	info, err := os.Stat(file.path)
	if err != nil {
		return nil, err
	}
	if time.Since(info.ModTime()) > repairFileMaxAge {
		return nil, fmt.Errorf("%s records a repair that started on %s and has not been updated for over a day; "+
			`run "touch" on the file to resume that repair, or move it to another directory to start over`,
			file.path, file.StartedAt.Format(time.DateOnly))
	}
	if len(file.Progress.ToReplace) == 0 && len(o.KeepMembers) == 0 {
		return file, nil
	}

	if urls := clientURLsExcept(file.Progress.KnownMembers, file.Progress.ToReplace); len(urls) > 0 {
		o.Seeds, err = cli.ParseEndpoints("the endpoints in the repair file", urls, o.TLSOptions)
		if err != nil {
			return nil, err
		}
	}
	if !o.Flags.Changed("wait") {
		// Do not wait long for members that are known to be down.
		o.WaitTimeout = resumedMonitorDuration / 2
	}
	if o.MonitorDuration == 0 && !file.needsFullScan() {
		o.MonitorDuration = resumedMonitorDuration
	}
	return file, nil
}

// endpointsLeadToOtherCluster reports whether the configured endpoints now lead
// to a different cluster than the one in file, as the local end of a tunnel
// can. A member that was wiped and runs at a known peer URL does not count as a
// different cluster.
func (o *Options) endpointsLeadToOtherCluster(ctx context.Context, file *repairFile) bool {
	ctx, cancel := context.WithTimeout(ctx, resumedMonitorDuration)
	defer cancel()
	c := o.TryConnect(ctx, o.Seeds...)
	if c == nil {
		return false
	}
	defer c.Close()

	view := c.View()
	if cluster.ID(view.ClusterID) == file.ClusterID {
		return false
	}
	for _, m := range view.MemberList() {
		hasSamePeerURL := func(known repair.Member) bool { return known.PeerURL == strings.Join(m.GetPeerURLs(), ",") }
		if len(m.GetPeerURLs()) > 0 && slices.ContainsFunc(file.Progress.KnownMembers, hasSamePeerURL) {
			return false
		}
	}
	return true
}

// lastKnownEndpoints returns the client endpoints of the last member list in
// file. It omits wiped members, which may have bootstrapped a new cluster.
func (o *Options) lastKnownEndpoints(file *repairFile) ([]endpoint.Endpoint, error) {
	urls := clientURLsExcept(file.Progress.LastKnownMembers(), file.Progress.Wiped)
	return cli.ParseEndpoints("the endpoints in the repair file", urls, o.TLSOptions)
}

// clientURLsExcept returns the distinct client URLs of the members whose IDs
// are not in excluded.
func clientURLsExcept(members []repair.Member, excluded []quorum.MemberID) []string {
	var urls []string
	for _, m := range members {
		if m.ClientURL != "" && !slices.Contains(excluded, m.ID) && !slices.Contains(urls, m.ClientURL) {
			urls = append(urls, m.ClientURL)
		}
	}
	return urls
}
