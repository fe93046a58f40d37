package operator

// This file handles reports in which the majority may be wrong, because a damaged member may have
// spread its data in a raft snapshot.

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// soundMember returns a host that can take over clients: the first one that, according to the
// report, is reachable and needs no repair.
func (v *visit) soundMember() *host {
	i := slices.IndexFunc(v.report.Members, func(m report.Member) bool {
		return !m.NeedsRepair && m.Status != report.MemberUnreachable
	})
	return v.hostAt(v.report.Members[i].PeerURLs)
}

// keepMinority follows the runbook section "sides" for an operator who has decided that the
// majority is wrong. It stops the clients and saves all members. It then sets v.next to the command
// that prints how to restore the minority's snapshot.
func (v *visit) keepMinority() {
	v.StopClients()
	const dir = "evidence"
	var asRoot string
	if v.layout.HasAuth {
		asRoot = " --user=root" // as the runbook says; this overrides the usual user
	}
	v.Command(v.here.Member, v.typed("check --save="+dir)+asRoot).Expect(1)

	minority := v.report.Member(v.StepWith(v.report, report.ActionMoveClients).MemberID)
	file := dir + "/" + report.SnapshotFileName(minority.Name, minority.ID)
	v.next = v.typed("check-snapshot --restore-commands "+file) + asRoot
}
