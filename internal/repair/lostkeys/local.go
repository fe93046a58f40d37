package lostkeys

import "github.com/etcd-parallax/parallax/cluster/quorum"

// A repairInProgress holds what "parallax repair next" has recorded.
type repairInProgress struct {
	toReplace    []quorum.MemberID
	snapshotPath string
}

func (r *run) loadRepair() {}
