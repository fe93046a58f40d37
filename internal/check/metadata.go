package check

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// checkMemberList makes the result inconclusive if the member list in a
// snapshot file contradicts the file's raft configuration.
func (r *result) checkMemberList(file *snapshotFile) {
	mismatches := file.reader.MembershipMismatches()
	advice := ""
	if strings.HasPrefix(file.reader.ClusterVersion, "3.5.") {
		advice = ". etcd 3.6 goes by this list: bring all members to 3.5.26 or later before 3.6 (etcd 19557, 20967)"
	}
	report := func(description string, names []string) {
		if names != nil {
			r.markInconclusive("the member list in %s has %s: %s%s",
				file.displayName(), description, cli.EscapeText(strings.Join(names, ", ")), advice)
		}
	}
	report("voters as learners", mismatches.VotersListedAsLearners)
	report("removed members", mismatches.Removed)

	// A healthy cluster can be in this state, so the verdict does not change.
	if names := mismatches.PossiblyRemoved; names != nil {
		r.addNote(fmt.Sprintf("Warning: %s lists members that are not in its raft configuration "+
			"(confState): %s. This is harmless if they joined when the cluster was restored from a snapshot. "+
			"Otherwise they are removed members that etcd 3.6 and later treat as current (etcd #20967). "+
			"If you run 3.5, upgrade all members to 3.5.26 or later before 3.6. See parallax runbook membership.",
			file.displayName(), cli.EscapeText(strings.Join(names, ", "))))
	}
}

// checkOrphanedLeaseKeys makes the result inconclusive if keys in a snapshot
// file are attached to a lease that the file does not contain.
func (r *result) checkOrphanedLeaseKeys(file *snapshotFile, redactor *redact.Redactor) {
	if file.numOrphanedLeaseKeys == 0 {
		return
	}
	keys := cli.ShellQuote(cli.FormatKey([]byte(redactor.Key(string(file.firstOrphanedLeaseKey), 0))))
	if file.numOrphanedLeaseKeys > 1 {
		keys += " and " + cli.Plural(file.numOrphanedLeaseKeys-1, "more key")
	}
	r.markInconclusive("%s in %s: written with a lease that is gone, so nothing removes it", keys, file.displayName())
}

// compareFileMetadata compares the leases and the authentication setting of
// snapshot files. A client may have changed these between two snapshots, so a
// difference is a divergence only if the files contain the same raft log
// entries.
func (r *result) compareFileMetadata(files []*snapshotFile) {
	// Before etcd 3.5 the consistent index advances only when a key is written,
	// so it does not cover entries that change metadata.
	haveSameEntries := !slices.ContainsFunc(files, func(file *snapshotFile) bool {
		return !provablyHaveSameEntries(file, files[0]) || file.reader.ClusterVersion < "3.5"
	})

	for _, metadata := range []metadataResult{compareFileLeases(files, haveSameEntries), compareFileAuth(files)} {
		if metadata.NumDiffs == 0 {
			continue
		}
		if haveSameEntries {
			metadata.Verdict = verify.Divergent
			r.markDivergent()
		} else {
			metadata.Verdict = verify.Inconclusive
			r.markInconclusive("%s: not the same in all files. If nobody changed that in between, a member differs",
				metadata.Subject)
		}
		r.Metadata = append(r.Metadata, metadata)
	}
}

// compareFileLeases compares the TTL of each lease across snapshot files. A
// lease that some files do not have counts as a difference only if
// reportMissing is set.
func compareFileLeases(files []*snapshotFile, reportMissing bool) metadataResult {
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
	describe := func(state leaseState) string {
		if state.exists {
			return fmt.Sprintf("granted for %d s", state.ttl)
		}
		return "missing"
	}

	leases := metadataResult{rule: verify.RuleLease, Subject: "leases"}
	for _, id := range slices.Sorted(maps.Keys(leaseIDs)) {
		stateOf := func(file *snapshotFile) (leaseState, bool) {
			ttl, exists := file.reader.LeaseTTLs[id]
			return leaseState{exists, ttl}, exists || reportMissing
		}
		leases.addIfFilesDisagree(fmt.Sprintf("%x", uint64(id)), groupFiles(files, stateOf, describe), len(files))
	}
	return leases
}

// compareFileAuth compares whether authentication is enabled in snapshot files.
func compareFileAuth(files []*snapshotFile) metadataResult {
	stateOf := func(file *snapshotFile) (enabled, ok bool) { return file.reader.AuthEnabled, true }
	describe := func(enabled bool) string {
		if enabled {
			return "on"
		}
		return "off: whoever reaches the member is let in"
	}

	auth := metadataResult{Subject: "authentication"}
	auth.addIfFilesDisagree("", groupFiles(files, stateOf, describe), len(files))
	return auth
}

// groupFiles groups snapshot files by their state for one item, such as a lease,
// and labels each group with the result of describe. Files for which stateOf
// returns false are omitted.
func groupFiles[State comparable](
	files []*snapshotFile, stateOf func(*snapshotFile) (State, bool), describe func(State) string,
) []metadataGroup {
	var groups []metadataGroup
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
			groups = append(groups, metadataGroup{State: describe(state)})
		}
		groups[i].Members = append(groups[i].Members, file.displayName())
	}
	return groups
}

// addIfFilesDisagree records a difference in the item with the given ID if there
// is more than one group. numFiles includes the files that are in no group.
func (m *metadataResult) addIfFilesDisagree(id string, groups []metadataGroup, numFiles int) {
	diff := metadataDiff{ID: id, Groups: groups}
	if len(diff.Groups) < 2 {
		return
	}

	var nameGroups [][]string
	for _, group := range diff.Groups {
		nameGroups = append(nameGroups, group.Members)
	}
	diff.Minority = minorityFileNames(nameGroups, numFiles)

	m.NumDiffs++
	if len(m.Diffs) < DefaultMaxListed {
		m.Diffs = append(m.Diffs, diff)
	}
}
