package check

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
)

// checkMembersAgainstConfState makes the report inconclusive if the member list
// in a snapshot file contradicts the file's raft configuration.
func (r *reportBuilder) checkMembersAgainstConfState(file *snapshotFile) {
	mismatches := file.reader.MembershipMismatches()
	advice := ""
	if strings.HasPrefix(file.reader.ClusterVersion, "3.5.") {
		advice = " etcd 3.6 relies on this list, so upgrade all members to 3.5.26 or later before you upgrade " +
			"to 3.6 (etcd #19557 and #20967)."
	}
	if names := mismatches.VotersListedAsLearners; names != nil {
		r.inconclusivef(report.CodeStaleMemberList, "The member list in %s records voting members as learners: %s.%s",
			file.Name, strings.Join(names, ", "), advice)
	}
	if names := mismatches.Removed; names != nil {
		r.inconclusivef(report.CodeStaleMemberList, "The member list in %s still contains removed members: %s.%s",
			file.Name, strings.Join(names, ", "), advice)
	}

	// A listed member that is missing from a possibly outdated confState may have
	// been removed, but it may also have joined when a healthy cluster was
	// restored from a snapshot. Warn without making the report inconclusive.
	if names := mismatches.PossiblyRemoved; names != nil {
		r.warnf(report.CodeStaleMemberList, "%s lists members that are not in its raft configuration "+
			"(confState): %s. This is harmless if they joined when the cluster was restored from a snapshot. "+
			"Otherwise they are removed members that etcd 3.6 and later treat as current (etcd #20967). "+
			"If you run 3.5, upgrade all members to 3.5.26 or later before you upgrade to 3.6. "+
			"See \"parallax runbook membership\".", file.Name, strings.Join(names, ", "))
	}
}

// checkOrphanedLeaseKeys makes the report inconclusive if keys in a snapshot
// file are attached to a lease that the file does not contain.
func (r *reportBuilder) checkOrphanedLeaseKeys(file *snapshotFile) {
	if file.numOrphanedLeaseKeys == 0 {
		return
	}
	keys := cli.ShellQuote(cli.FormatKey([]byte(r.diffs.redactor.Key(string(file.firstOrphanedLeaseKey), 0))))
	if file.numOrphanedLeaseKeys > 1 {
		keys += " and " + report.Plural(file.numOrphanedLeaseKeys-1, "other key")
	}
	r.inconclusivef(report.CodeOrphanedLeaseKeys, "In %s, the lease attached to %s no longer exists. "+
		"Keys in this state never expire.", file.Name, keys)
}

// compareFileLeasesAndAuth compares the leases and the authentication setting
// of snapshot files. A client may have changed these between two snapshots, so
// a difference is confirmed only if the files contain the same raft log
// entries.
func (r *reportBuilder) compareFileLeasesAndAuth(files []*snapshotFile) {
	// Before etcd 3.5 the consistent index advances only when a key is written,
	// so it does not cover entries that change metadata.
	haveSameEntries := !slices.ContainsFunc(files, func(file *snapshotFile) bool {
		return !provablyHaveSameEntries(file, files[0]) || file.reader.ClusterVersion < "3.5"
	})
	diffs := r.unconfirmedDiffs
	if haveSameEntries {
		diffs = r.diffs
	}
	compareFileLeases(diffs, files, haveSameEntries)
	compareFileAuth(diffs, files)

	const format = "The snapshots have different %s. Unless a client made this change between the snapshots, " +
		"a member has diverged."
	if r.unconfirmedDiffs.counts.LeaseSetMismatches > 0 {
		r.inconclusivef(report.CodeMismatchUnconfirmed, format, "leases")
	}
	if len(r.unconfirmedDiffs.listedByType[report.AuthMismatch]) > 0 {
		r.inconclusivef(report.CodeMismatchUnconfirmed, format, "authentication settings")
	}
}

// compareFileLeases compares the TTL of each lease across snapshot files. A
// lease that some files do not have counts as a difference only if
// reportMissing is set.
func compareFileLeases(diffs *diffSet, files []*snapshotFile, reportMissing bool) {
	leaseIDs := map[int64]bool{}
	for _, file := range files {
		for id := range file.reader.LeaseTTLs {
			leaseIDs[id] = true
		}
	}

	type leaseState struct {
		exists bool
		ttl    int64
	}
	newGroup := func(state leaseState) report.AgreeingGroup {
		if state.exists {
			return report.AgreeingGroup{DataDescription: fmt.Sprintf("has the lease with a TTL of %ds", state.ttl)}
		}
		return report.AgreeingGroup{DataDescription: "does not have the lease"}
	}
	for _, id := range slices.Sorted(maps.Keys(leaseIDs)) {
		stateOf := func(file *snapshotFile) (leaseState, bool) {
			ttl, exists := file.reader.LeaseTTLs[id]
			return leaseState{exists, ttl}, exists || reportMissing
		}
		groups := groupFiles(files, stateOf, newGroup)
		diffs.addIfFilesDisagree(report.LeaseMismatch, fmt.Sprintf("%x", uint64(id)), groups, len(files))
	}
}

// compareFileAuth compares whether authentication is enabled in snapshot files.
func compareFileAuth(diffs *diffSet, files []*snapshotFile) {
	stateOf := func(file *snapshotFile) (enabled, ok bool) { return file.reader.AuthEnabled, true }
	newGroup := func(enabled bool) report.AgreeingGroup {
		if enabled {
			return report.AgreeingGroup{DataDescription: "authentication is enabled"}
		}
		return report.AgreeingGroup{DataDescription: "authentication is disabled, so any client has full access"}
	}
	diffs.addIfFilesDisagree(report.AuthMismatch, "", groupFiles(files, stateOf, newGroup), len(files))
}

// groupFiles groups snapshot files by their state for one item, such as a lease.
// It calls newGroup for each distinct state. Files for which stateOf returns
// false are omitted.
func groupFiles[State comparable](
	files []*snapshotFile, stateOf func(*snapshotFile) (State, bool), newGroup func(State) report.AgreeingGroup,
) []report.AgreeingGroup {
	var groups []report.AgreeingGroup
	var states []State
	for _, file := range files {
		state, ok := stateOf(file)
		if !ok {
			continue
		}
		i := slices.Index(states, state)
		if i < 0 {
			i = len(states)
			states = append(states, state)
			groups = append(groups, newGroup(state))
		}
		groups[i].SnapshotNames = append(groups[i].SnapshotNames, file.Name)
	}
	return groups
}

// addIfFilesDisagree records a difference if groups has more than one element.
// Each group holds the snapshot files that have the same state for one item,
// such as a lease. numFiles is the total from which the majority is computed.
// It includes any files that [groupFiles] omitted because their state for the
// item is not compared.
func (s *diffSet) addIfFilesDisagree(
	t report.DifferenceType, subject string, groups []report.AgreeingGroup, numFiles int,
) {
	if len(groups) < 2 {
		return
	}
	var nameGroups [][]string
	for _, group := range groups {
		nameGroups = append(nameGroups, group.SnapshotNames)
	}
	minority := minorityFileNames(nameGroups, numFiles)
	s.add(report.Difference{Type: t, NonKeySubject: subject, DivergentSnapshotNames: minority, AgreeingGroups: groups})
}
