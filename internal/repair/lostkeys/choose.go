package lostkeys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// loadRepairProgress sets r.repair. The command also works without the state of
// the repair, so one that cannot be used is only a warning.
func (r *run) loadRepairProgress() {
	id := cluster.ID(r.client.View().ClusterID)
	switch state, err := r.Store.Load(id); {
	case err != nil:
		r.report.Warn(report.Noticef(report.CodeRepairStateIgnored, "The repair in progress was ignored: %v.", err))
	case state != nil:
		r.repairProgress = state.Progress
	default:
		r.repairProgress.SnapshotDir = r.Store.LastFinishedSnapshot(id)
	}
}

// chooseDatabaseFile sets r.path and r.walDir if the replaced member's database
// is on this host.
func (r *run) chooseDatabaseFile(ctx context.Context) error {
	if r.DatabasePath != "" {
		r.databasePath = snapshot.ResolveDataDir(r.DatabasePath)
		r.walDir = cmp.Or(r.Overrides.WALDir, filepath.Join(filepath.Dir(r.databasePath), "..", "wal"))
		return nil
	}
	if r.Overrides == (host.Overrides{}) && r.inStatefulSet() {
		return nil // The data of a Pod is never moved aside.
	}
	moved, err := host.FindMovedData(ctx, r.RootDir, r.replacedID, r.Overrides)
	if err != nil {
		// A running member can still be compared.
		r.report.Warn(report.Noticef(report.CodeSnapshotUnreadable,
			"This host could not be searched for a moved data directory: %v.", err))
		return nil
	}

	// Directories from earlier repairs are never deleted, so they may still exist.
	moved = slices.DeleteFunc(moved, func(m host.MovedData) bool {
		return r.replacedID == 0 && len(r.repairProgress.ToReplace) > 0 &&
			!slices.Contains(r.repairProgress.ToReplace, m.MemberID)
	})
	if len(moved) > 1 {
		var choices []string
		for _, m := range moved {
			choices = append(choices, "--file="+cli.ShellQuote(m.Database))
		}
		return cli.UsageErrorf("this host has several data directories that were moved aside; pass one of these "+
			"flags:\n  %s", strings.Join(choices, "\n  "))
	}
	if len(moved) == 1 {
		r.replacedID, r.databasePath, r.walDir = moved[0].MemberID, moved[0].Database, moved[0].WALDir
	}
	return nil
}

// inStatefulSet reports whether the members appear to be Pods of a StatefulSet.
func (r *run) inStatefulSet() bool {
	var members []repair.Member
	for _, m := range r.client.View().MemberList() {
		members = append(members, repair.Member{Name: m.GetName(), PeerURL: strings.Join(m.GetPeerURLs(), ",")})
	}
	return repairtext.IsStatefulSet(members)
}

// chooseMembers sets r.keptIDs and, unless a file is read, r.replacedID. The
// replaced member is never among the kept ones.
func (r *run) chooseMembers(ctx context.Context) error {
	var (
		others []quorum.MemberID
		err    error
	)
	if len(r.KeepMembers) > 0 {
		others, err = r.applyKeepFlag()
	} else {
		others, err = r.findMajority(ctx)
	}
	if err != nil {
		return err
	}

	if r.replacedID == 0 && r.databasePath == "" {
		if len(r.repairProgress.ToReplace) > 0 {
			others = r.repairProgress.ToReplace
		}
		if len(others) != 1 {
			return r.ambiguousMemberError(others)
		}
		r.replacedID = others[0]
	}
	r.keptIDs = slices.DeleteFunc(r.keptIDs, func(id quorum.MemberID) bool { return id == r.replacedID })
	if len(r.keptIDs) == 0 {
		return cli.UsageErrorf("member %s is the only one that is kept, so there is nothing to compare it with; "+
			"pass the ID of a replaced member with --id", r.replacedID)
	}

	// A directory that was found without any hint, and whose member has left the
	// cluster, may be from an earlier repair. The operator then probably means the
	// member that differs now.
	notify := r.report.Warn
	if r.MemberID == 0 && r.DatabasePath == "" && len(r.repairProgress.ToReplace) == 0 &&
		r.client.View().Member(r.replacedID) == nil {
		notify = r.report.MarkInconclusive
	}
	for _, m := range r.report.Members {
		if m.Status == report.MemberDivergent && m.ID != r.replacedID.String() && r.replacedID != 0 {
			notify(report.Noticef(report.CodeOtherMemberDiffers, "%s differs from the majority. To list its "+
				"lost keys, pass --id=%s.", m.DisplayName(), m.ID).WithMembers(m.ID))
		}
	}
	return nil
}

func (r *run) ambiguousMemberError(candidates []quorum.MemberID) error {
	if len(candidates) == 0 {
		return cli.UsageErrorf("no running member differs from the others, and this host has no data directory " +
			"that was moved aside. Run this command on the host of the replaced member, or pass --file or --id")
	}
	var choices []string
	for _, id := range candidates {
		choices = append(choices, fmt.Sprintf("--id=%s (%s)", id, etcdclient.MemberName(r.client.View(), id)))
	}
	return cli.UsageErrorf("several members are to be replaced; run this command once for each of them:\n  %s",
		strings.Join(choices, "\n  "))
}

// applyKeepFlag sets r.keptIDs to the members that the operator has named, and
// returns the others.
func (r *run) applyKeepFlag() (others []quorum.MemberID, err error) {
	members := r.client.View().Members
	for _, m := range members {
		if slices.Contains(r.KeepMembers, m.Name) || slices.Contains(r.KeepMembers, m.ID.String()) {
			r.keptIDs = append(r.keptIDs, m.ID)
		} else {
			others = append(others, m.ID)
		}
	}
	for _, name := range r.KeepMembers {
		hasName := func(m *cluster.Member) bool { return m.Name == name || m.ID.String() == name }
		if !slices.ContainsFunc(members, hasName) {
			return nil, cli.UsageErrorf("--keep: the cluster has no member with the name or ID %s", escape.Text(name))
		}
	}
	return others, nil
}

// findMajority sets r.keptIDs to the voters that agree, and returns those that
// differ from them.
func (r *run) findMajority(ctx context.Context) (minority []quorum.MemberID, err error) {
	view := r.client.View()
	var voters []*cluster.Member
	for _, m := range view.Members {
		if !m.IsLearner && m.LastProbe().Reachable && !slices.Contains(r.repairProgress.ToReplace, m.ID) {
			voters = append(voters, m)
		}
	}
	v, err := takeHashVote(ctx, voters)
	if err != nil {
		return nil, withCode(report.CodeNoMajority, err)
	}

	winner := -1
	switch {
	case len(v.groups) > 1:
		// Members that have copied their data from each other count as one vote.
		winner, _ = r.client.QuorumConfig(view).Tally(v.groups...)
	case len(v.groups) == 0:
	case quorum.HasMajority(v.groups[0].Members, view.VoterIDs), len(r.repairProgress.ToReplace) > 0:
		// A repair may already have chosen members that are not a majority.
		winner = 0
	}
	if winner < 0 {
		return nil, r.noMajorityError(v)
	}

	for i, group := range v.groups {
		status := report.MemberOK
		if i != winner {
			status, minority = report.MemberDivergent, append(minority, group.Members...)
		}
		for _, id := range group.Members {
			if m := r.report.Member(id.String()); m != nil {
				m.Status = status
			}
		}
	}
	r.keptIDs = v.groups[winner].Members
	return minority, nil
}

func (r *run) noMajorityError(v hashVote) error {
	var errs []error
	for _, id := range slices.Sorted(maps.Keys(v.failures)) {
		errs = append(errs, fmt.Errorf("failed to read %s: %s",
			etcdclient.MemberName(r.client.View(), id), escape.Text(v.failures[id].Error())))
	}
	errs = append(errs, errors.New("no majority of the voting members is known to agree, so Parallax does not choose "+
		`a reference. Name the members whose data is kept with --keep; "parallax diagnose" helps you choose them`))
	return withCode(report.CodeNoMajority, errors.Join(errs...))
}
