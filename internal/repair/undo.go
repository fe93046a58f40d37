package repair

import (
	"context"
	"io"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/repair/host"
)

// Undo abandons a repair: it restarts the member that [Remove] has stopped, with the member's old
// data. It refuses once the member has been removed from the cluster. Unlike Remove and [Rejoin],
// it does not need a quorum. Output and errors are as for Remove.
func Undo(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	return o.execute(ctx, stdout, stderr, (*repair).undo)
}

func (r *repair) undo(ctx context.Context) error {
	if err := r.requireDecision(); err != nil {
		return err
	}
	obs, local, err := r.checkUndo(ctx)
	if err != nil {
		return err
	}
	name := r.decision.displayName()
	plan := r.withAPIServer(ctx, []phase{{title: "Start " + name + " with its old data", run: r.resume}}, local)

	r.announce(plan)
	r.printf("Warning: If %s is far behind, the leader overwrites its data. If you need that data, "+
		"copy it first.\n", name)
	if obs.members.leader() == 0 {
		r.printf("Warning: No quorum confirms that %s is still a member. If it has been removed, etcd exits "+
			"again.\n", name)
	}
	if ok, err := r.Confirm.Ask(ctx, r.out, "Proceed?"); !ok {
		return err // nil in a dry run
	}

	// Someone may have removed the member while the prompt was open.
	if _, _, err := r.checkUndo(ctx); err != nil {
		return err
	}

	if err := r.runPlan(ctx, plan); err != nil {
		return err
	}

	if err := r.archiveDecision(); err != nil {
		return err
	}
	r.printUnitReminder(local.IsStaticPod)
	r.printf("%s is running again, and has NOT been repaired. To compare it, run:\n  %s\n",
		name, r.CommandLine("check", "read-keys"))
	return nil
}

// checkUndo fails if the member is known to have been removed, or if this host cannot start it with
// its old data. obs is empty if the cluster could not be observed.
func (r *repair) checkUndo(ctx context.Context) (obs observation, local host.State, err error) {
	local, err = r.machine.Inspect(ctx)
	if err != nil {
		return obs, local, err
	}

	// Tolerate a failed observation, because the cluster may need this member to regain its quorum.
	d := r.decision
	isRemoved := d.MemberID == 0
	if !isRemoved {
		obs, err = r.observe(ctx)
		isRemoved = err == nil && !obs.members.withID(d.MemberID).isListed()
	}
	if isRemoved {
		return obs, local, refuse("repair", "%s has been removed, so it cannot start with its old data. Run: %s",
			d.displayName(), r.commandLine("rejoin"))
	}

	// The data that was moved aside must be the member's own, which it is not if the member had
	// been wiped. Nor may another member's data have taken its place.
	if !r.Manual && (d.DataID != d.MemberID || (local.MemberID != 0 && local.MemberID != d.MemberID)) {
		return obs, local, refuse("repair-resume", "this host cannot start %s with its old data. Continue with: %s",
			d.displayName(), r.commandLine("remove"))
	}
	return obs, local, nil
}

// resume starts the member with its old data, and waits until it responds.
func (r *repair) resume(ctx context.Context) error {
	id := r.decision.MemberID
	if err := r.machine.Resume(ctx, id, r.decision.IsDivergent); err != nil {
		return err
	}
	if err := r.awaitMember(ctx, id, member.responds); err != nil {
		return err
	}

	local, err := r.machine.Inspect(ctx)
	if err != nil {
		return err
	}
	if local.RestoreRestartsEtcd {
		// The original manifest would restart etcd with the corruption check enabled again.
		r.printf("etcd runs without its initial corruption check, which it could fail. The original manifest stays "+
			"in %s until a repair is complete.\n", config.RepairDir)
		return nil
	}
	return r.machine.RestoreConfig(ctx)
}
