// Package diagnosis observes an etcd cluster for a short time, typically half a
// minute, and determines the most likely kind of failure. It distinguishes the
// cases in docs/design/detection.md: the cluster has split, the raft log is not
// being replicated, a member skipped or repeated entries, a member's index or
// backend is corrupt, or nothing is wrong.
//
// [Collect] gathers [Observations] from the members, using only reads.
// [Analyze] is a pure function that turns them into a [Conclusion].
//
// # Terms
//
// A rule is one of the four consistency checks: the key check in package
// kvcheck, and the revision, lease and membership checks in package monitor.
// Metadata is the state that the last three compare. A divergence is a
// difference between members that a rule has confirmed, and a group is a set of
// members that agree on it. Revision skew means that members have applied the
// same raft log entries but are at different revisions.
//
// Only a divergence makes the verdict [verify.Divergent]. Lag, elections, alarms and
// differing hashes do not prove that members have diverged, so they are
// reported without blaming any member (the no false positives guarantee in
// docs/design/guarantees.md).
package diagnosis

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Options configures [Collect].
type Options struct {
	// Members provides the connections to the members. It must be running.
	Members *cluster.Tracker
	// Breaker is shared with all other readers of Members in this process.
	Breaker *kvcheck.Breaker

	// MonitorDuration is how long revisions, leases and member lists are
	// monitored. Comparing keys and requesting hashes take additional time.
	MonitorDuration time.Duration
	// IsSufficient, if not nil, is called repeatedly with the observations so
	// far. Monitoring ends before MonitorDuration if it returns true.
	IsSufficient func(*Observations) bool
	// ScanAllKeys removes the time limit on the comparison of keys.
	ScanAllKeys bool
	// RequestHashes enables HashKV requests, each of which blocks a member while
	// it scans all of its keys.
	RequestHashes bool
	// OnProgress is called with a description of each phase as it starts. It
	// may be nil.
	OnProgress func(phase string)
	// FormatKey returns a key as it should appear in a message. createRevision
	// is 0 if it is unknown. FormatKey must not be nil.
	FormatKey func(key []byte, createRevision int64) string
	// ReportKey is like FormatKey, but returns the key as it is written in a
	// [report.Difference]. If nil, FormatKey is used.
	ReportKey func(key []byte, createRevision int64) string
	// NextStepCommands are the command lines that the conclusion suggests as next
	// steps.
	NextStepCommands SuggestedCommands
}

// hashKVTimeout is long enough for a member to scan all of its keys.
const hashKVTimeout = time.Minute

// A collector accumulates the observations of one diagnosis. It is used from a
// single goroutine.
type collector struct {
	Options
	observations Observations
	// valueHMACKey is the random HMAC key for the hashes of values.
	valueHMACKey string
}

// Collect compares keys, revisions, leases and member lists across the members.
// If ctx ends, it returns what it has observed so far with Interrupted set.
func Collect(ctx context.Context, opts Options) Observations {
	c := &collector{
		Options:      opts,
		observations: Observations{NextStepCommands: opts.NextStepCommands},
		valueHMACKey: rand.Text(),
	}
	c.recordMembers()
	c.observations.recordSnapshotTransfers(ctx, c.Members)

	runPhase := func(description string, run func(context.Context)) {
		if ctx.Err() != nil {
			return
		}
		if c.OnProgress != nil {
			c.OnProgress(description)
		}
		run(ctx)
	}
	runPhase("comparing keys", c.scanKeysAtCommonRevision)
	runPhase("monitoring revisions, leases and member lists for up to "+opts.MonitorDuration.String(), c.runMonitor)
	if c.observations.hasDivergence(verify.RuleRevision) {
		runPhase("comparing keys again, reading each member at the same raft index", c.rescanKeysAtCommonIndex)
	}
	// A member may have received a snapshot during the comparisons.
	c.observations.recordSnapshotTransfers(ctx, c.Members)
	if opts.RequestHashes {
		runPhase("requesting a hash of all keys from each member (--hash)", c.requestHashes)
	}

	c.observations.Interrupted = ctx.Err() != nil
	return c.observations
}

// recordMembers records the listed members, sorted by name, each with the
// status from its last probe.
func (c *collector) recordMembers() {
	obs := &c.observations
	view := c.Members.View()
	obs.ClusterID = cluster.ID(view.ClusterID)
	obs.Voters = slices.Clone(view.VoterIDs)

	for _, id := range view.MemberIDs {
		member := Member{ID: id, SkipReason: "the member has been added to the cluster but has never started"}
		if tracked := view.Member(id); tracked != nil {
			member.Name = tracked.Name
			member.URL = tracked.URL
			member.Learner = tracked.IsLearner
			member.SkipReason = "the member is unreachable"
			if probe := tracked.LastProbe(); probe.Reachable && probe.Status != nil {
				member.updateFromStatus(probe.Status)
				member.AppliedIndexAtDiagnosisStart = member.AppliedIndex
			}
		}
		obs.Members = append(obs.Members, member)
	}
	slices.SortFunc(obs.Members, func(a, b Member) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
}

// membersToQuery returns the members that have been responding, ordered by ID.
// It excludes members that were added after the diagnosis started.
func (c *collector) membersToQuery() []*cluster.Member {
	return slices.DeleteFunc(slices.Clone(c.Members.View().Members), func(tracked *cluster.Member) bool {
		member := c.observations.member(tracked.ID)
		return member == nil || member.SkipReason != ""
	})
}

// updateFromStatus copies a Status response into m, and marks m as responding.
func (m *Member) updateFromStatus(resp *pb.StatusResponse) {
	m.SkipReason = ""
	m.Version = resp.GetVersion()
	m.Leader = quorum.MemberID(resp.GetLeader())
	m.RaftTerm = resp.GetRaftTerm()
	m.CommitIndex = resp.GetRaftIndex()
	m.AppliedIndex = resp.GetRaftAppliedIndex()
	m.Revision = resp.GetHeader().GetRevision()
	m.DBSize = resp.GetDbSize()
	m.DBSizeInUse = resp.GetDbSizeInUse()
	m.Learner = resp.GetIsLearner()
}

// requestHashes calls HashKV on one member at a time, at the lowest revision
// that any of them reported.
func (c *collector) requestHashes(ctx context.Context) {
	members := c.membersToQuery()
	var minRevision int64
	for _, m := range members {
		revision := c.observations.member(m.ID).Revision
		if minRevision == 0 || revision < minRevision {
			minRevision = revision
		}
	}

	for _, m := range members {
		result := MemberHash{Member: m.ID, Revision: minRevision}
		if resp, err := requestHashKV(ctx, m, minRevision); err != nil {
			result.FailureReason = status.Convert(err).Message()
		} else {
			result.Hash = resp.GetHash()
			result.CompactRevision = resp.GetCompactRevision()
		}
		c.observations.Hashes = append(c.observations.Hashes, result)
	}
}

func requestHashKV(ctx context.Context, m *cluster.Member, revision int64) (*pb.HashKVResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, hashKVTimeout)
	defer cancel()
	release, err := m.AcquireRequestSlot(ctx)
	if err != nil {
		return nil, err
	}
	defer release()

	resp := m.HashKV(ctx, revision)
	if resp.Err == nil && (resp.EpochChanged || resp.IDMismatch) {
		return nil, errors.New("the member reconnected during the request")
	}
	return resp.Body, resp.Err
}
