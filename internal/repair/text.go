package repair

import (
	"net/url"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
)

// Host returns the name of the host on which the step must be performed, or ""
// if it can be performed anywhere.
func (s Step) Host() string {
	switch s.Action {
	case ActionInspectDataDir, ActionBackUpDataDir, ActionStop, ActionStart, ActionStartLearner:
		return peerHostname(s.PeerURL)
	}
	return ""
}

// peerHostname returns the hostname in the first of the comma-separated peer
// URLs, or "" if that URL is invalid.
func peerHostname(peerURL string) string {
	first, _, _ := strings.Cut(peerURL, ",")
	if at, err := url.Parse(first); err == nil {
		return at.Hostname()
	}
	return ""
}

// Text returns the one-line description of the step that appears in the printed
// plan. The member's name is not escaped.
func (s Step) Text() string {
	name := s.Name
	switch {
	case name == "" && s.Member == 0:
		name = s.PeerURL
	case name == "":
		name = s.Member.String()
	}
	on := ""
	if host := s.Host(); host != "" {
		on = "on " + host + ": "
	}
	switch s.Action {
	case ActionFullScan:
		return "run this again: it compares all keys then, however long that takes"
	case ActionInspectDataDir:
		return on + "ask the file of " + name + ", and do not start it"
	case ActionChooseSurvivors:
		return "ask the owners of what differs which members are right, and name these with --keep"
	case ActionSaveSnapshot:
		return "here: keep a snapshot of " + name
	case ActionBackUpDataDir:
		return on + "copy the data of " + name + ", and do not start it"
	case ActionWaitForSync:
		return "wait until " + name + " follows the leader and has caught up"
	case ActionMoveLeader:
		return "here: let " + name + " lead"
	case ActionStop:
		return on + "stop " + name + ", and set its data aside"
	case ActionStart:
		return on + "copy the data of " + name + ", and start it"
	case ActionDisarmAlarm:
		return "here: take off etcd's alarm, so that clients can write again"
	case ActionRemove:
		return "here: remove " + name + " from the member list"
	case ActionAddLearner:
		return "here: add " + name + " as a learner"
	case ActionStartLearner:
		return on + "start " + name + " without data"
	case ActionPromoteLearner:
		return "here: compare all keys of " + name + ", and let it vote if they are equal"
	case ActionRestore:
		return "restore the whole cluster: parallax runbook restore"
	case ActionDone:
		return "the cluster is whole"
	}
	return string(s.Action)
}

// Text formats the plan for a terminal. Commands are not indented, so that they
// can be pasted into a shell. rerunCommand is the command line that produces
// the next plan.
func (p *Plan) Text(rerunCommand string) string {
	var b strings.Builder
	n := 0
	line := func(mark string, s Step) {
		n++
		escape.Fprintf(&b, "%3d %-4s %s\n", n, mark, s.Text())
	}
	if len(p.LostKeys) > 0 {
		b.WriteString("At least these are only on members that are replaced, or newer there. " +
			"For all that differ: parallax check -o json --limit=0.\n" +
			"They are lost to the others, or were deleted there. parallax check-snapshot, with the folder of the " +
			"snapshots,\n" +
			"says which were deleted, as far as history shows it. Of the rest only their owners know.\n" +
			"Note them: once their member is stopped, they are only on the disk that is set aside.\n")
		for _, key := range p.LostKeys {
			escape.Fprintf(&b, "  - %s\n", key)
		}
	}
	if p.NumPreviouslyLostKeys > 0 {
		escape.Fprintf(&b, "Keys that were listed before as only on members that are replaced, or newer there: %d.\n"+
			"Ask the file that was set aside for their names: parallax check-snapshot, with its path and "+
			"--endpoints.\n",
			p.NumPreviouslyLostKeys)
	}
	for _, name := range p.Overwritten {
		escape.Fprintf(&b, "%s was to stay, and has copied a member that was not. "+
			"What only %[1]s held is in its snapshot,\n"+
			"or in copy.* beside its data. parallax check-snapshot shows it, with that path and --endpoints. "+
			"Have it written anew.\n",
			name)
	}
	for _, s := range p.CompletedSteps {
		line("done", s)
	}
	line("NOW", p.NextStep)
	if p.NextStep.PausesWrites {
		escape.Fprintf(&b, "         Warning: WRITES PAUSE until step %d is done, as there is no quorum meanwhile. "+
			"Open a shell on both machines first.\n", n+1)
	}
	if p.NextStep.Warning != "" {
		escape.Fprintf(&b, "         Warning: %s.\n", p.NextStep.Warning)
	}
	escape.Fprintf(&b, "         Why: %s.\n", p.NextStep.Reason)
	if p.NextStep.BackupCheckCommand != "" {
		escape.Fprintf(&b, "         If you have a backup from before the incident, compare it with the members "+
			"before you perform this step: %s\n",
			p.NextStep.BackupCheckCommand)
	}
	if p.NextStep.Note != "" {
		escape.Fprintf(&b, "         Also: %s.\n", p.NextStep.Note)
	}
	if p.NextStep.Rollback != "" {
		escape.Fprintf(&b, "         Way back: %s.\n", p.NextStep.Rollback)
	}
	if p.NextStep.RequiredDiskBytes > 0 {
		escape.Fprintf(&b, "         Room on that disk: %d MiB, and some more.\n", p.NextStep.RequiredDiskBytes>>20+1)
	}
	if p.NextStep.Command != "" {
		b.WriteString("\n" + escape.Lines(p.NextStep.Command) + "\n\n")
	}
	if p.NextStep.ControllersCommand != "" {
		escape.Fprintf(&b, "         For the controllers, on each control-plane machine:\n\n%s\n\n",
			p.NextStep.ControllersCommand)
	}
	for _, c := range p.NextStep.Choices {
		// During a write outage, print nothing between the stop script and the
		// start script that ends the outage.
		if len(p.LaterSteps) > 0 && p.LaterSteps[0].Command != "" {
			break
		}
		says := "--keep=" + strings.Join(c.Keep, ",")
		if c.Stopped != "" {
			says = "--stopped=" + c.Stopped
		}
		escape.Fprintf(&b, "         If %s: %s %s\n", c.Condition, rerunCommand, says)
	}
	for _, s := range p.LaterSteps {
		if s.Command == "" {
			line("", s)
			continue
		}
		line("THEN", s)
		escape.Fprintf(&b, "         Only once %s has said DONE, and then at once.\n         Also: %s.\n",
			p.NextStep.RunOnHost, s.Note)
		b.WriteString("\n" + escape.Lines(s.Command) + "\n\n")
	}
	return b.String()
}
