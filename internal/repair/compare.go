package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
)

// compareAll compares the members as "parallax check" does. It returns
// an error unless each of the required members was either compared completely
// or found to differ.
//
// With --read-keys, it reads even if no voter can be spared, so it needs consent.
func (r *repair) compareAll(ctx context.Context, required memberList) (*report.Report, error) {
	// A member that has just started may lag during the first attempts.
	const maxAttempts = 3
	for attempt := 1; ; attempt++ {
		client, err := r.connect(ctx, r.WaitTimeout)
		if err != nil {
			return nil, err
		}
		client.Breaker.Force()
		result, err := check.Compare(ctx, client, r.Method, r.RedactionFlags, 0, r.progress)
		client.Close()
		if err != nil {
			return nil, err
		}
		if result.HasNotice(report.CodeBrokenRead) {
			return nil, errBrokenRead
		}
		gap := describeGap(result.Report, required)
		if gap == "" {
			r.warnAboutMinor(result)
			return result.Report, nil
		}
		if attempt == maxAttempts {
			return nil, refuse("unverified", "the members could not be compared. %s", gap)
		}
	}
}

var errBrokenRead = refuse("member-lost", "a member disconnected while its keys were read, and reading them again "+
	"could crash another")

func (r *repair) warnAboutMinor(result check.Comparison) {
	if len(result.Minor.Differences) > 0 {
		r.printf("Warning: A repair is not needed for the following. Run \"parallax check\" for their remedy.\n")
		r.printExamples(result.Minor)
	}
}

func (r *repair) printExamples(result *report.Report) {
	const maxLines = 4
	lines := result.DifferenceLines(false)
	for _, line := range lines[:min(len(lines), maxLines)] {
		r.printf("  %s\n", line)
	}
}

// requireComparable fails unless the comparisons that follow the stop will be
// possible. The saved snapshot has already shown that the permissions suffice.
func (r *repair) requireComparable(ctx context.Context) error {
	// Further members share the records of the first, but need some memory too.
	pool := database.NewPool(r.MaxMemoryBytes / 10 * 8)
	defer pool.LimitMemory()()
	_, err := database.ReadFile(ctx, r.filePath(snapshotFile), pool, r.progress.Reading("the snapshot"))
	if errors.Is(err, database.ErrTooLarge) {
		return refuse("unverified", "the data to keep cannot be compared: %v, or use --read-keys", err)
	}
	if _, isDamaged := errors.AsType[database.DamageError](err); isDamaged {
		return refuse("storage", `%s, the snapshot of a member to keep, is damaged: %v. Move it aside, and run `+
			`"parallax check"`, r.filePath(snapshotFile), err)
	}
	return err
}

// harmlessReasons make a check inconclusive, although all members were compared.
var harmlessReasons = []report.NoticeCode{
	report.CodeEndpointUnusable, report.CodeAlarmActive, report.CodeOrphanedLeaseKeys,
}

// describeGap explains why the comparison of the required members is
// incomplete, or returns "" if it is complete.
func describeGap(result *report.Report, required memberList) string {
	isRequired := func(id string) bool { return len(required.named(id)) > 0 }
	for _, reason := range result.InconclusiveReasons {
		concernsOnlyOthers := len(reason.MemberIDs) > 0 && !slices.ContainsFunc(reason.MemberIDs, isRequired)
		if !concernsOnlyOthers && !slices.Contains(harmlessReasons, reason.Code) {
			return reason.Message
		}
	}
	for _, m := range required {
		if s := statusOf(result, m); s == report.MemberUnreachable || s == report.MemberUnverified {
			return fmt.Sprintf("%s is %s.", m, s)
		}
	}
	if result.HasNotice(report.CodeNoMajority) && !hasTieAmong(result, required) {
		return "They differ, but not all responded in time to show which is right."
	}
	return ""
}

// hasTieAmong reports whether a difference has no majority although all the given
// members were compared, and disagree. Any other tie may be due to a slow member.
func hasTieAmong(result *report.Report, members memberList) bool {
	return slices.ContainsFunc(result.Differences, func(d report.Difference) bool {
		var compared []string
		for _, group := range d.AgreeingGroups {
			isOutside := func(m member) bool { return !slices.Contains(group.MemberIDs, m.id.String()) }
			if !slices.ContainsFunc(members, isOutside) {
				return false // the voters were not known
			}
			compared = append(compared, group.MemberIDs...)
		}
		isMissing := func(m member) bool { return !slices.Contains(compared, m.id.String()) }
		return len(d.DivergentMemberIDs) == 0 && !slices.ContainsFunc(members, isMissing)
	})
}

func statusOf(result *report.Report, m member) report.MemberStatus {
	if reported := result.Member(m.id.String()); reported != nil {
		return reported.Status
	}
	return report.MemberUnreachable
}

// verifyKept sets r.verified, or fails unless a majority of the voters is among
// the kept members and agrees. In a larger cluster, some of them may turn out to
// differ. They must be removed too before any member rejoins.
func (r *repair) verifyKept(ctx context.Context) error {
	if len(r.members.voters()) == 1 {
		r.verified = r.kept().ids()
		return nil
	}
	result, err := r.compareAll(ctx, r.kept())
	if err != nil {
		return err
	}
	agreeing := r.kept().filter(func(m member) bool { return statusOf(result, m) == report.MemberOK })
	if !r.isMajority(agreeing) {
		return refuse("no-majority", "the members to keep do not agree: %s. Do not start %s before you have copied "+
			"its data, because the leader could overwrite it", result.Summary, r.decision.Name)
	}
	r.verified = agreeing.ids()
	r.printf("%s agree on %s.\n", agreeing, report.Plural(result.Scan.KeysCompared, "key"))
	if result.Status == report.StatusDivergent {
		r.printf("Warning: %s. Remove every divergent member before you rejoin any.\n", result.Summary)
	}
	if len(agreeing) < len(r.kept()) && r.hasFile(snapshotFile) {
		return r.saveSnapshot(ctx) // the first may have come from a member that differs
	}
	return nil
}

// verifyAll fails unless all voters and the learner, if not zero, agree. Any voter
// can become the leader, and send its data to the new member.
func (r *repair) verifyAll(ctx context.Context, learner quorum.MemberID) error {
	if err := r.observeUntil(ctx, nil); err != nil {
		return err
	}
	required := r.members.filter(func(m member) bool { return m.isVoter() || m.id == learner })
	if len(required) == 1 {
		return nil
	}
	result, err := r.compareAll(ctx, required)
	if err != nil {
		return err
	}
	switch {
	case result.HasNotice(report.CodeNoMajority):
		return refuse("no-majority", "%s", result.Summary)
	case result.Status == report.StatusDivergent:
		return refuse("repair", `%s. Run "parallax repair remove" for each member that differs, and then run this `+
			"command again", result.Summary)
	}
	r.printf("%s agree on %s.\n", required, report.Plural(result.Scan.KeysCompared, "key"))

	// The result holds only for the members that were compared.
	compared := r.members.ids()
	return r.observeUntil(ctx, func() error {
		if !slices.Equal(r.members.ids(), compared) {
			return errors.New("the member list has changed")
		}
		return nil
	})
}
