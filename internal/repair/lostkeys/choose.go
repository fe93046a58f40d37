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
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// loadRepairProgress sets r.repairProgress. The command also works without the
// state of the repair, so an unusable state file causes only a warning.
func (r *run) loadRepairProgress() {
	id := cluster.ID(r.client.View().ClusterID)
	switch state, err := r.StateStore.Load(id); {
	case err != nil:
		r.report.Warn(report.Noticef(report.CodeRepairStateIgnored, "The repair in progress was ignored: %v.", err))
	case state != nil:
		r.repairProgress = state.Progress
	default:
		r.repairProgress.SnapshotDir = r.StateStore.LastRepairSnapshotPath(id)
	}
}

// chooseDatabaseFile sets r.replacedDBPath and r.walDir if the replaced
// member's database is on this host.
func (r *run) chooseDatabaseFile(ctx context.Context) error {
	if r.ReplacedDatabasePath != "" {
		r.replacedDBPath = snapshot.ResolveDatabasePath(r.ReplacedDatabasePath)
		r.walDir = cmp.Or(r.EtcdLocationOverrides.WALDir, filepath.Join(filepath.Dir(r.replacedDBPath), "..", "wal"))
		return nil
	}
	if r.EtcdLocationOverrides == (host.Overrides{}) && r.inStatefulSet() {
		// Do not search this host, because a repair never moves the data directory
		// of a StatefulSet's Pod aside.
		return nil
	}
	moved, err := host.FindMovedData(ctx, r.RootDir, r.replacedID, r.EtcdLocationOverrides)
	if err != nil {
		// A running member can still be compared.
		r.report.Warn(report.Noticef(report.CodeSnapshotUnreadable,
			"This host could not be searched for a moved data directory: %v.", err))
		return nil
	}

	// The data directories that earlier repairs moved aside are never deleted.
	// Unless a member has been specified, ignore those of members that the
	// current repair does not replace.
	moved = slices.DeleteFunc(moved, func(m host.MovedAsideData) bool {
		return r.replacedID == 0 && len(r.repairProgress.MembersToReplace) > 0 &&
			!slices.Contains(r.repairProgress.MembersToReplace, m.MemberID)
	})
	if len(moved) > 1 {
		var choices []string
		for _, m := range moved {
			choices = append(choices, "--file="+cli.ShellQuote(m.DatabasePath))
		}
		return cli.UsageErrorf("this host has several data directories that were moved aside; pass one of these "+
			"flags:\n  %s", strings.Join(choices, "\n  "))
	}
	if len(moved) == 1 {
		r.replacedID, r.replacedDBPath, r.walDir = moved[0].MemberID, moved[0].DatabasePath, moved[0].WALDir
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

// chooseMembersToCompare decides which members are compared. It sets r.keptIDs
// to the members whose data the repair keeps. If the replaced member is not yet
// known and no database file is read, it also sets r.replacedID. r.keptIDs
// never includes the replaced member.
func (r *run) chooseMembersToCompare(ctx context.Context) error {
	var (
		others []quorum.MemberID
		err    error
	)
	if len(r.KeepMembers) > 0 {
		others, err = r.applyKeepFlag()
	} else {
		others, err = r.chooseMajorityToKeep(ctx)
	}
	if err != nil {
		return err
	}

	if r.replacedID == 0 && r.replacedDBPath == "" {
		if len(r.repairProgress.MembersToReplace) > 0 {
			others = r.repairProgress.MembersToReplace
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

	// Report every divergent member other than the replaced one. That is normally
	// a warning, but it makes the result inconclusive if neither a flag nor a
	// repair in progress selected the replaced member, and that member has left
	// the cluster. The data directory found on this host may then have been moved
	// aside by an earlier repair, and the operator probably means the member that
	// is divergent now.
	notify := r.report.Warn
	if r.ReplacedMemberID == 0 && r.ReplacedDatabasePath == "" && len(r.repairProgress.MembersToReplace) == 0 &&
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

// applyKeepFlag sets r.keptIDs to the members that the operator has named with
// --keep, and returns the others.
func (r *run) applyKeepFlag() (notKept []quorum.MemberID, err error) {
	members := r.client.View().Members
	for _, m := range members {
		if slices.Contains(r.KeepMembers, m.Name) || slices.Contains(r.KeepMembers, m.ID.String()) {
			r.keptIDs = append(r.keptIDs, m.ID)
		} else {
			notKept = append(notKept, m.ID)
		}
	}
	for _, name := range r.KeepMembers {
		hasName := func(m *cluster.Member) bool { return m.Name == name || m.ID.String() == name }
		if !slices.ContainsFunc(members, hasName) {
			return nil, cli.UsageErrorf("--keep: the cluster has no member with the name or ID %s", escape.Text(name))
		}
	}
	return notKept, nil
}

// chooseMajorityToKeep compares the HashKV of the reachable voters, except
// those that the repair in progress replaces. It sets r.keptIDs to the majority
// that agrees, and returns the voters that differ from it.
func (r *run) chooseMajorityToKeep(ctx context.Context) (minority []quorum.MemberID, err error) {
	view := r.client.View()
	var voters []*cluster.Member
	for _, m := range view.Members {
		if !m.IsLearner && m.LastProbe().Reachable && !slices.Contains(r.repairProgress.MembersToReplace, m.ID) {
			voters = append(voters, m)
		}
	}
	v, err := compareHashKV(ctx, voters)
	if err != nil {
		return nil, withCode(report.CodeNoMajority, err)
	}

	winner := -1
	switch {
	case len(v.groups) > 1:
		transfers := r.client.SnapshotTransfers(ctx).Transfers
		winner = slices.IndexFunc(v.groups, func(g verify.Group) bool {
			_, hasTransfer := quorum.TransferWithin(g.Members, transfers)
			return quorum.HasMajority(g.Members, view.VoterIDs) && !hasTransfer
		})
	case len(v.groups) == 0:
	case quorum.HasMajority(v.groups[0].Members, view.VoterIDs), len(r.repairProgress.MembersToReplace) > 0:
		// All members that were hashed agree. Accept them if they are a majority,
		// or if a repair is in progress, because it may have chosen to keep members
		// that are not a majority.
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

func (r *run) noMajorityError(v hashKVComparison) error {
	var errs []error
	for _, id := range slices.Sorted(maps.Keys(v.failures)) {
		errs = append(errs, fmt.Errorf("failed to read %s: %s",
			etcdclient.MemberName(r.client.View(), id), escape.Text(v.failures[id].Error())))
	}
	errs = append(errs, errors.New("no majority of the voting members is known to agree, so Parallax does not choose "+
		`a reference. Name the members whose data is kept with --keep; "parallax diagnose" helps you choose them`))
	return withCode(report.CodeNoMajority, errors.Join(errs...))
}
