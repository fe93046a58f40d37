// Package repairtext puts repair plans into words. [Describe] converts the
// planner's typed plan into a [report.RepairPlan] with explanations and command
// lines, and the Format functions lay that out for a terminal. The package
// performs no I/O.
//
// The reader is an on-call engineer who has never used Parallax. Every step
// therefore names its member, says where each command runs, and states the
// risk, the data loss and the rollback before the command that causes them.
//
// Member names, URLs and keys come from etcd and are untrusted. Describe quotes
// them in command lines, and the Format functions escape them in all text.
package repairtext

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// Environment describes how etcd is installed, and how to invoke Parallax.
type Environment struct {
	// Platform selects the instructions for steps on a member's host.
	Platform Platform
	// PortableCommand returns a command line that works on any host. It consists
	// of "parallax", args, and the flags that connect to urls.
	PortableCommand func(urls []string, args string) string
	// RepairNextCommand is the "parallax repair next" command line for this host,
	// without flags that apply to a single run, such as --keep and --yes.
	RepairNextCommand string
	// LostKeysCommand is the "parallax repair lost-keys" command line for the
	// host on which the plan is printed. If it is empty, the PortableCommand
	// function builds a command line that works on any host.
	LostKeysCommand string
	// CredentialFiles lists the files that PortableCommand refers to.
	CredentialFiles []string
	// StateDir is the directory that holds the saved progress of the repair, and
	// the etcd snapshot that the repair takes as a backup.
	StateDir string
}

// A planDescriber produces the text for one repair plan. It holds the inputs of
// [Describe], and the source of the platform-specific wording.
type planDescriber struct {
	plan     repair.Plan
	state    repair.ClusterState
	env      Environment
	platform platform
}

// Describe returns plan with its explanations and commands. state is the input
// of [repair.NewPlan], with Progress replaced by the one that NewPlan returned.
func Describe(plan repair.Plan, state repair.ClusterState, env Environment) *report.RepairPlan {
	d := &planDescriber{plan: plan, state: state, env: env, platform: platformFor(env)}
	p := &report.RepairPlan{
		StateDir:            env.StateDir,
		Summary:             d.summary(),
		ProgressSummary:     d.describeProgress(),
		AvailabilitySummary: d.describeClusterStatus(),
		QuorumLossDetails:   d.describeQuorumLoss(),
		WriteLossWarning:    d.acknowledgedWriteLossWarning(),
		KeepMemberIDs:       formatIDs(plan.Keep),
		ReplaceMemberIDs:    formatIDs(plan.Replace),
		KeysAtRisk:          plan.KnownLostKeyNames,
		DataLossDescription: d.describeDataAtRisk(),
		LostKeysCommands:    d.lostKeysCommands(),
		NextStep:            d.describeStep(plan.NextStep),
	}
	if plan.NextStep.Action == repair.ActionDone {
		p.FilesLeftByRepair = d.filesLeftByRepair()
	} else {
		p.ContinueCommand = env.RepairNextCommand
	}
	for _, step := range plan.CompletedSteps {
		p.CompletedSteps = append(p.CompletedSteps, d.describeStepBriefly(step))
	}
	for _, step := range plan.LaterSteps {
		p.LaterSteps = append(p.LaterSteps, d.describeStepBriefly(step))
	}
	if start := plan.QuorumRestoringStep(); start != nil {
		p.LaterSteps[0] = d.describeStep(*start)
		p.LaterSteps[0].FollowUpCommand = p.NextStep.FollowUpCommand
	}
	return p
}

// summary says which members are replaced and which are kept.
func (d *planDescriber) summary() string {
	replaced := d.replacedNames()
	switch {
	case d.awaitsChoiceOfMembersToKeep():
		return "no majority agrees, so you have to decide which members to keep"
	case replaced == "" && len(d.state.Progress.UnresolvedDivergences) > 0:
		return "no majority agrees, and no member has been chosen for replacement yet"
	case replaced == "":
		return "no member has to be replaced"
	}
	// A new member that has taken the place of a replaced one and been promoted is
	// in Keep too. Omit it, so that the same name is not listed as both replaced
	// and kept.
	kept := slices.DeleteFunc(slices.Clone(d.plan.Keep), func(id repair.ID) bool {
		return slices.ContainsFunc(d.replacedMembers(), func(m repair.Member) bool {
			return m.PeerURL == d.member(id).PeerURL
		})
	})
	if len(kept) == 0 {
		return "replace " + replaced
	}
	return fmt.Sprintf("replace %s; keep %s", replaced, d.joinNamesByID(kept))
}

// describeProgress says what the repair is doing and how many steps are
// complete.
func (d *planDescriber) describeProgress() string {
	replaced := d.replacedNames()
	if d.plan.NextStep.Action == repair.ActionDone {
		if replaced == "" {
			return "Repair complete: no member was replaced"
		}
		return "Repair complete: replaced " + replaced
	}
	if replaced == "" || d.awaitsChoiceOfMembersToKeep() || d.plan.NextStep.Action == repair.ActionRestore {
		return "Repair in progress"
	}
	total := len(d.plan.CompletedSteps)
	for _, step := range d.remainingSteps() {
		total = max(total, step.Number)
	}
	return fmt.Sprintf("Replacing %s: %d of %d steps complete", replaced, len(d.plan.CompletedSteps), total)
}

// describeClusterStatus returns a summary of the cluster's availability, such
// as "2/3 voters up, leader cp1".
func (d *planDescriber) describeClusterStatus() string {
	var numVoters, numUp int
	var learners string
	leader := "no leader"
	for _, m := range d.state.Members {
		switch isUp := m.Reachable || m.AwaitingLeader; {
		case m.IsLearner && isUp:
			learners += ", learner up"
		case m.IsLearner:
			learners += ", learner down"
		case isUp:
			numVoters, numUp = numVoters+1, numUp+1
		default:
			numVoters++
		}
		if m.IsLeader {
			leader = "leader " + displayName(m)
		}
	}
	status := fmt.Sprintf("%d/%d voters up%s, %s", numUp, numVoters, learners, leader)
	if d.state.CorruptAlarm {
		status += ", CORRUPT alarm blocks writes"
	}
	return status
}

// describeQuorumLoss describes a loss of quorum, or returns nil if there is
// none.
func (d *planDescriber) describeQuorumLoss() []string {
	outage := d.plan.OngoingQuorumLoss
	if outage == nil {
		return nil
	}
	lines := []string{fmt.Sprintf("etcd has no quorum and rejects writes, with %d of %d voters down (%s).",
		len(outage.DownVoters), outage.NumVoters, joinNames(outage.DownVoters))}
	for _, m := range outage.FailedToStart {
		lines = append(lines, fmt.Sprintf("%s is still down. If you have already started it, it has failed, and "+
			"repeating the step will not help. For the cause, %s.", displayName(m), d.platform.logLocation(m)))
	}
	if len(outage.FailedToStart) > 0 {
		return lines
	}
	for _, m := range outage.DownVoters {
		if !slices.Contains(d.plan.Replace, m.ID) {
			lines = append(lines, fmt.Sprintf("To find out why %s is down, %s.",
				displayName(m), d.platform.logLocation(m)))
		}
	}
	return append(lines, "Start a member only when a step says so, because the order protects your data.")
}

// awaitsChoiceOfMembersToKeep reports whether the plan cannot continue until
// the operator has chosen the members to keep.
func (d *planDescriber) awaitsChoiceOfMembersToKeep() bool {
	action := d.plan.NextStep.Action
	return action == repair.ActionInspectDataDir || action == repair.ActionChooseSurvivors
}

func (d *planDescriber) remainingSteps() []repair.Step {
	return append([]repair.Step{d.plan.NextStep}, d.plan.LaterSteps...)
}

// findStep returns the first of steps that applies action to the member at
// peerURL, or nil.
func findStep(steps []repair.Step, action repair.Action, peerURL string) *repair.Step {
	for i, step := range steps {
		if step.Action == action && step.PeerURL == peerURL {
			return &steps[i]
		}
	}
	return nil
}

// laterRemovalClause returns a clause such as "cp1 is removed (step 4)" for
// the member of step. Rollback instructions use it as their deadline, because a
// stopped member can start again with its data only until it is removed.
func (d *planDescriber) laterRemovalClause(step repair.Step) string {
	name := displayName(d.stepMember(step))
	if removal := findStep(d.plan.LaterSteps, repair.ActionRemove, step.PeerURL); removal != nil {
		return fmt.Sprintf("%s is removed (step %d)", name, removal.Number)
	}
	return name + " is removed"
}

// member returns the current or former member with the given ID. If there is
// none, only the ID of the result is set.
func (d *planDescriber) member(id repair.ID) repair.Member {
	for _, m := range slices.Concat(d.state.Members, d.state.Rebootstrapped, d.state.Progress.KnownMembers) {
		if m.ID == id {
			return m
		}
	}
	return repair.Member{ID: id}
}

// stepMember returns the member that step applies to. A learner that has never
// started has no name, so it gets the name of the earlier member with the same
// peer URL.
func (d *planDescriber) stepMember(step repair.Step) repair.Member {
	m := repair.Member{ID: step.Member, Name: step.Name, PeerURL: step.PeerURL}
	for _, known := range d.state.Progress.KnownMembers {
		if known.PeerURL == m.PeerURL {
			m.Name = cmp.Or(m.Name, known.Name)
		}
	}
	return m
}

// replacedMembers returns the voters that the repair replaces or has replaced.
func (d *planDescriber) replacedMembers() []repair.Member {
	var members []repair.Member
	for _, id := range d.state.Progress.MembersToReplace {
		if m := d.member(id); !m.IsLearner {
			members = append(members, m)
		}
	}
	return members
}

// replacedNames lists the members that the repair replaces or has replaced,
// including learners. Successive members at one peer URL count as one.
func (d *planDescriber) replacedNames() string {
	var members []repair.Member
	for _, id := range d.state.Progress.MembersToReplace {
		m := d.member(id)
		if !slices.ContainsFunc(members, func(other repair.Member) bool { return other.PeerURL == m.PeerURL }) {
			members = append(members, m)
		}
	}
	return joinNames(members)
}

// joinNamesByID returns the names of the given members as an English list.
func (d *planDescriber) joinNamesByID(ids []repair.ID) string {
	var members []repair.Member
	for _, id := range ids {
		members = append(members, d.member(id))
	}
	return joinNames(members)
}

func joinNames(members []repair.Member) string {
	var names []string
	for _, m := range members {
		names = append(names, displayName(m))
	}
	return report.JoinWords(names)
}

// displayName returns the member's name, or else its ID or its peer URL.
func displayName(m repair.Member) string {
	if m.Name == "" && m.ID == 0 {
		return m.PeerURL
	}
	return cmp.Or(m.Name, m.ID.String())
}

// nameAndHost returns a label such as "cp1 (10.0.0.1)".
func nameAndHost(m repair.Member) string {
	name, host := displayName(m), hostname(m.PeerURL)
	if host == "" || host == name {
		return name
	}
	return name + " (" + host + ")"
}

// hostname returns the host in the first of the comma-separated URLs, or "" if
// that URL is invalid.
func hostname(urls string) string {
	first, _, _ := strings.Cut(urls, ",")
	u, err := url.Parse(first)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

func formatIDs(ids []repair.ID) []string {
	var texts []string
	for _, id := range ids {
		texts = append(texts, id.String())
	}
	return texts
}

// singularOrPlural returns singular if n is 1, and plural otherwise.
func singularOrPlural(n int, singular, plural string) string {
	if n == 1 {
		return singular
	}
	return plural
}
