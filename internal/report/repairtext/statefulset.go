package repairtext

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// statefulSetPlatform is the [platform] for etcd that runs as a Kubernetes
// StatefulSet, which the operator changes with kubectl. "parallax runbook
// statefulset" explains the procedure and its limits.
type statefulSetPlatform struct{}

const (
	statefulSetRunbook = `"parallax runbook statefulset"`
	runCommands        = "Run these commands:"
)

// These are the shell commands that replace a member of a StatefulSet. In
// addition to the placeholders of [statefulSetPod.expandPlaceholders], {id} is
// the short ID of the member that is being replaced, {db} is the directory for
// the copy of its data, and {saved} is the file that holds the StatefulSet as
// it was before the repair.
const (
	// unlessReplaced is a command prefix that fails once the member has been
	// replaced. The new member has the same Pod and PersistentVolumeClaim names,
	// so commands that are pasted again later would otherwise act on it. The
	// prefix is a dry run of setting a label on the StatefulSet. Once
	// replacePodCommands has set that label, the dry run fails because it lacks
	// --overwrite.
	unlessReplaced = `{kubectl} label sts {set} parallax-{id}=check --dry-run=client >/dev/null &&`

	// stopPodCommand stops etcd in a Pod, and keeps it stopped, by changing its
	// image. The image is one of the few fields of a Pod that can be changed, and
	// the StatefulSet controller does not change it back. The kubelet stops etcd,
	// and then fails to pull the image, because the domain .invalid is reserved.
	stopPodCommand  = `{kubectl} set image pod/{pod} etcd=stopped.invalid/parallax`
	stopPodCommands = unlessReplaced + "\n" + stopPodCommand + ` &&
{kubectl} wait pod/{pod} --for=condition=Ready=false --timeout=2m`

	// copyDatabaseCommands copies the database and the WAL out of a busybox copy
	// of the Pod, because etcd's image may have no shell. It searches for them,
	// because the data directory is not known. The copy of the Pod has the same
	// volumes, but no labels, so that it belongs to neither the StatefulSet nor a
	// Service.
	copyDatabaseCommands = unlessReplaced + `
{kubectl} debug {pod} --copy-to={pod}-data --same-node --profile=baseline -c etcd --image=busybox \
  -- sleep 3600 && {kubectl} wait pod/{pod}-data --for=condition=Ready --timeout=5m &&
mkdir -p -m 700 {db} && for d in snap wal; do {kubectl} exec {pod}-data -- \
  sh -c 'tar -cC "$(find / -type d -name $0 2>/dev/null)/.." $0' $d | tar -xC {db}; done
{kubectl} delete pod {pod}-data`

	// retainVolumeCommands makes the Pod's volume outlive its
	// PersistentVolumeClaim, and labels the claim so that replacePodCommands can
	// select it. Unless the StatefulSet has exactly one claim template, the
	// derived claim name is invalid, so the commands fail before they change
	// anything.
	retainVolumeCommands = unlessReplaced + `
claim=$({kubectl} get sts {set} -o jsonpath='{.spec.volumeClaimTemplates[*].metadata.name}') &&
volume=$({kubectl} get pvc "$claim-{pod}" -o jsonpath='{.spec.volumeName}') &&
kubectl patch pv "$volume" -p '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}' &&
{kubectl} label pvc "$claim-{pod}" parallax-retained={id} --overwrite`

	// prepareStatefulSetCommands saves the StatefulSet, and changes it so that new
	// Pods join the existing cluster, by setting environment variables. etcd
	// refuses to start if a setting is given both as a flag and as a variable, so
	// the sed script {script} deletes the corresponding flags. The last command
	// disables the Bitnami chart's start script, which would replace the learner
	// with a voter, and its stop hook, which would remove the new member when the
	// saved StatefulSet is restored.
	prepareStatefulSetCommands = unlessReplaced + `
(test -s {saved} || {kubectl} get sts {set} -o yaml | grep -v resourceVersion: >{saved}) &&
{kubectl} patch sts {set} -p '{"spec":{"updateStrategy":{"type":"OnDelete","rollingUpdate":null}}}' &&
{kubectl} get sts {set} -o yaml | sed '{script}' | {kubectl} replace -f - &&
{kubectl} set env sts/{set} -c etcd ETCD_INITIAL_CLUSTER_STATE=existing{variables} &&
if grep -q /bitnami/etcd {saved}; then {kubectl} patch sts {set} -p \
  '{"spec":{"template":{"spec":{"containers":[{"name":"etcd","command":["etcd"],"lifecycle":null}]}}}}'; fi`

	// replacePodCommands deletes the member's claim and Pod. It selects the claim
	// by the label that retainVolumeCommands sets, which the new claim lacks. A
	// second run therefore finds no claim, and stops before it deletes the new
	// Pod.
	replacePodCommands = `{kubectl} label sts {set} {replaced} --overwrite &&
{kubectl} delete pvc -l parallax-retained={id} --wait=false | grep deleted &&
{kubectl} delete pod {pod}`

	// restoreStatefulSetCommands restores the saved StatefulSet. The last command
	// sets a label that makes the first one fail from then on, because a second
	// run would also undo later changes, such as an upgrade or an increase in the
	// number of replicas.
	restoreStatefulSetCommands = `{kubectl} label sts {set} parallax-{id}-spec=check --dry-run=client >/dev/null &&
{kubectl} patch sts {set} --type=merge --patch-file {saved} &&
{kubectl} rollout status sts/{set} --timeout=10m &&
{kubectl} label sts {set} parallax-{id}-spec=already-restored`
)

// A statefulSetActionText holds the wording of a repair action for etcd that
// runs as a StatefulSet. An empty field keeps the platform-independent wording
// of [staticActionWording]. An action has either commands or a
// manualInstruction.
type statefulSetActionText struct {
	description, risk, dataLoss, rollback, note string

	commands string
	// manualInstruction describes what the operator has to achieve, for an action
	// that has no commands that are safe with every Helm chart.
	manualInstruction string
}

var statefulSetTexts = map[repair.Action]statefulSetActionText{
	repair.ActionStop: {
		description: "Stop etcd in the Pod {pod} by giving it an image that cannot be pulled",
		commands:    stopPodCommands,
	},
	repair.ActionCopyDatabase: {commands: copyDatabaseCommands},
	repair.ActionRetainVolume: {commands: retainVolumeCommands},
	repair.ActionPrepareStatefulSet: {
		description: "Save the StatefulSet {set}, and temporarily make new Pods join the existing cluster",
		commands:    prepareStatefulSetCommands,
	},
	repair.ActionStartLearner: {
		description: "Replace the Pod {pod} and its volume, so that it starts as a learner",
		dataLoss:    "None. Only a claim whose volume has been retained is deleted.",
		rollback:    learnerRollback,
		note:        "Continue when the new Pod is running. Restart any port-forward to it.",
		commands:    replacePodCommands,
	},
	repair.ActionRestoreConfig: {
		description: "Undo the temporary changes to the StatefulSet {set}",
		note:        "Continue when all members serve again. Restart any port-forward that has ended.",
		commands:    restoreStatefulSetCommands,
	},
	repair.ActionInspectDataDir: {
		risk: "Do not let {pod} start: the leader could overwrite its database, which is the only independent " +
			"evidence.",
		manualInstruction: "Keep etcd in the Pod {pod} stopped, and copy its database file (member/snap/db). " +
			`Compare the copy with the running members by running "parallax check-snapshot FILE" with --endpoints.`,
	},
	repair.ActionBackUpDataDir: {
		manualInstruction: "Keep etcd in the Pod {pod} stopped, and copy or snapshot its volume.",
	},
	repair.ActionStart: {
		note: "If the Pod is already starting, or only a port-forward to it has ended, wait or forward " +
			"again instead.",
		manualInstruction: "Copy or snapshot the volume of the Pod {pod}. " +
			"Then get the Pod running with that same volume.",
	},
}

func (statefulSetPlatform) instruct(d *planDescriber, step repair.Step, out *report.RepairStep) {
	m := d.stepMember(step)
	p, isKnown := findPod(m)
	if step.Action == repair.ActionRemove && isKnown {
		addPodRestartWarning(d, step, p, out)
	}
	text, ok := statefulSetTexts[step.Action]
	if !ok {
		return
	}
	if !isKnown {
		out.Instruction = "Parallax cannot tell which Pod runs " + displayName(m) + ". Follow " +
			statefulSetRunbook + "."
		return
	}

	out.Description = cmp.Or(p.expandPlaceholders(text.description), out.Description)
	out.RiskDescription = cmp.Or(p.expandPlaceholders(text.risk), out.RiskDescription)
	out.DataLossDescription = cmp.Or(text.dataLoss, out.DataLossDescription)
	out.UndoInstructions = cmp.Or(text.rollback, out.UndoInstructions)
	if text.note != "" {
		out.Notes = append(out.Notes, text.note)
	}
	if text.manualInstruction != "" {
		if step.SkipCorruptCheck {
			out.RiskDescription = "etcd's startup corruption check refuses to start a member while members differ. " +
				"If it is enabled, disable it for this start, and enable it again after the repair."
		}
		out.Instruction = p.expandPlaceholders(text.manualInstruction) + " See " + statefulSetRunbook + "."
		return
	}

	out.Instruction = runCommands
	if step.Action == repair.ActionStop {
		out.Instruction = "Check that kubectl uses the right cluster (see also " + statefulSetRunbook + "), and run:"
	}
	if p.namespace == "" {
		out.Instruction = "Set NAMESPACE to the namespace of the StatefulSet. " + out.Instruction
	}
	script, variables := "/resourceVersion:/d; /- --initial-cluster-state=/d", ""
	if peers := d.initialClusterValue(m); peers != "" {
		script += "; /- --initial-cluster=/d"
		variables = " \\\n  ETCD_INITIAL_CLUSTER=" + peers
	}
	id, labels := m.ID, []string(nil)
	for _, earlier := range d.plan.CompletedSteps {
		switch {
		case step.Action == repair.ActionStartLearner && earlier.Action == repair.ActionRetainVolume &&
			earlier.PeerURL == step.PeerURL:
			// Each completed ActionRetainVolume step for this Pod belongs to an old
			// member that ran in it. There is more than one if an earlier learner was
			// removed. In replacePodCommands, {id} expands to the ID of the most recent
			// old member, and {replaced} to one label per old member. These labels are
			// set on the StatefulSet. The shell guard unlessReplaced fails once a
			// member's label exists, so that commands for an old member cannot act on
			// its replacement if the operator runs them again.
			id = earlier.Member
			labels = append(labels, "parallax-"+shortID(id)+"=already-replaced")
		case step.Action == repair.ActionRestoreConfig && earlier.Action == repair.ActionPrepareStatefulSet:
			id = earlier.Member
		}
	}
	out.Command = p.expandPlaceholders(strings.NewReplacer("{id}", shortID(id), "{replaced}", strings.Join(labels, " "),
		"{db}", databaseCopyDir(p, m), "{saved}", d.savedStatefulSetYAMLPath(p, step), "{script}", script,
		"{variables}", variables).Replace(text.commands))
	addStateDependentPodWording(d, step, p, out)
}

// addStateDependentPodWording adds the wording that depends on the state of the
// cluster to a step that has commands.
func addStateDependentPodWording(d *planDescriber, step repair.Step, p statefulSetPod, out *report.RepairStep) {
	switch step.Action {
	case repair.ActionStop:
		out.RiskDescription = strings.Replace(out.RiskDescription,
			" Open a root shell on both hosts before you begin.", "", 1)
		if step.IsReversible {
			out.UndoInstructions = p.expandPlaceholders(
				"Delete the Pod, unless its chart removed {pod} from the member list when it stopped.")
		}
	case repair.ActionCopyDatabase:
		out.Command += "\n" + d.lostKeysCommandForCopiedDB(p, d.stepMember(step))
		// Omit the data loss and the rollback to shorten this long step. The
		// description of the risk implies both.
		out.DataLossDescription, out.UndoInstructions = "", ""
		if d.wasStoppedByRepair(d.stepMember(step)) &&
			findStep(d.plan.CompletedSteps, repair.ActionRemove, step.PeerURL) == nil {
			out.Instruction = strings.TrimSuffix(out.Instruction, runCommands) +
				p.expandPlaceholders(
					"{pod} left the member list when it stopped, so the plan is one step shorter. Run:")
		}
	case repair.ActionPrepareStatefulSet:
		out.DataLossDescription = ""
		out.Instruction = strings.TrimSuffix(out.Instruction, runCommands) +
			"Run these. The last turns off Bitnami's start script and stop hook, which change the member list:"
	case repair.ActionRestoreConfig:
		out.RiskDescription = "Kubernetes restarts " + cmp.Or(d.replacedNames(), p.name) + " once. "
		if step.AllowsQuorumLoss || len(d.replacedMembers()) == 1 {
			out.RiskDescription += d.restartRisk(step)
		} else {
			// Several Pods restart, and without a readiness probe their restarts can
			// overlap, so give only a general warning.
			out.RiskDescription += "Another failure during that time can lose quorum."
		}
	}
}

// addPodRestartWarning adds a warning to a step that removes a voter whose Pod
// can still restart, because some start scripts delete the data of a member
// that has been removed.
func addPodRestartWarning(d *planDescriber, step repair.Step, p statefulSetPod, out *report.RepairStep) {
	m := d.member(step.Member)
	if m.IsLearner || findStep(d.plan.CompletedSteps, repair.ActionStop, m.PeerURL) != nil {
		return
	}
	advice := `First keep the Pod from restarting: "` + strings.ReplaceAll(unlessReplaced, "{id}", shortID(m.ID)) +
		" " + stopPodCommand + `"`
	if m.Reachable {
		advice = "Take a snapshot of the volume of {pod} first."
	}
	out.Warnings = append(out.Warnings,
		p.expandPlaceholders("Some start scripts, such as Bitnami's, delete the data of a removed member. "+advice))
}

// plainURL matches URLs that need no quoting, and contain no character that
// Kubernetes or etcd's list syntax would interpret.
var plainURL = regexp.MustCompile(`^https?://[A-Za-z0-9._:-]+$`)

// initialClusterValue returns the value of --initial-cluster that the new
// member joining needs in order to join the cluster. The value must match the
// member list exactly, which the one in the StatefulSet does not while other
// members have been removed. The result is "" if no member at another peer URL
// has been removed, or if a name or URL is unsafe in a command line. In the
// latter case, etcd refuses to join and says why.
func (d *planDescriber) initialClusterValue(joining repair.Member) string {
	if !slices.ContainsFunc(d.state.Progress.KnownMembers, func(m repair.Member) bool {
		isListed := slices.ContainsFunc(d.state.Members, func(listed repair.Member) bool { return listed.ID == m.ID })
		return m.PeerURL != joining.PeerURL && !isListed
	}) {
		return ""
	}
	var entries []string
	for _, m := range append(slices.Clone(d.state.Members), joining) {
		for peerURL := range strings.SplitSeq(m.PeerURL, ",") {
			if !plainName.MatchString(m.Name) || !plainURL.MatchString(peerURL) {
				return ""
			}
			entries = append(entries, m.Name+"="+peerURL)
		}
	}
	return strings.Join(entries, ",")
}

// shortID abbreviates id for use in the names of files and labels.
func shortID(id repair.ID) string { return fmt.Sprintf("%.6s", id) }

// databaseCopyDir returns the directory to which the database and the
// write-ahead log of m are copied.
func databaseCopyDir(p statefulSetPod, m repair.Member) string {
	return "~/" + p.name + "." + shortID(m.ID)
}

// savedStatefulSetYAMLPath returns the file that holds the StatefulSet as it was
// before the repair. The file is named after the member for which the
// StatefulSet was first changed. That member has been removed permanently, so
// no other repair uses the same name.
func (d *planDescriber) savedStatefulSetYAMLPath(p statefulSetPod, step repair.Step) string {
	id := step.Member
	if i := slices.IndexFunc(d.plan.CompletedSteps, func(earlier repair.Step) bool {
		return earlier.Action == repair.ActionPrepareStatefulSet
	}); i >= 0 {
		id = d.plan.CompletedSteps[i].Member
	}
	return "~/" + p.statefulSet + "." + shortID(id) + ".yaml"
}

// lostKeysCommandForCopiedDB returns the "parallax repair lost-keys" command
// that lists the keys whose values are lost with m. It reads the copy of m's
// database that copyDatabaseCommands makes.
func (d *planDescriber) lostKeysCommandForCopiedDB(p statefulSetPod, m repair.Member) string {
	args := d.lostKeysFlags(m) + " --file " + databaseCopyDir(p, m)
	if d.env.LostKeysCommand == "" {
		return d.commandForMemberHost(m, "repair lost-keys") + args
	}
	return d.env.LostKeysCommand + args
}

func (statefulSetPlatform) logLocation(m repair.Member) string {
	p, ok := findPod(m)
	if !ok {
		return "read the log of the Pod that runs " + displayName(m)
	}
	return p.expandPlaceholders(`run "{kubectl} describe pod {pod}" and "{kubectl} logs {pod}"`)
}

func (statefulSetPlatform) lostKeysCommand(d *planDescriber, m repair.Member) report.LostKeysCommand {
	p, ok := findPod(m)
	wasCopied := slices.ContainsFunc(d.plan.CompletedSteps, func(step repair.Step) bool {
		return step.Action == repair.ActionCopyDatabase && step.Member == m.ID
	})
	if !ok || !wasCopied {
		return report.LostKeysCommand{Instruction: "the commands of the later step that copies its database."}
	}
	return report.LostKeysCommand{Instruction: "in this terminal:", Command: d.lostKeysCommandForCopiedDB(p, m)}
}

func (statefulSetPlatform) leftBehind(d *planDescriber) (oldDataLocations []string) {
	var items []string
	for _, step := range d.plan.CompletedSteps {
		m := d.stepMember(step)
		p, ok := findPod(m)
		var item string
		switch {
		case !ok:
			continue
		case step.Action == repair.ActionCopyDatabase:
			item = "The copy of the old database of {pod}, in " + databaseCopyDir(p, m)
		case step.Action == repair.ActionRetainVolume:
			item = `The old volume of {pod}, which "kubectl get pv" lists as Released`
		case step.Action == repair.ActionPrepareStatefulSet:
			item = "The saved StatefulSet, in " + d.savedStatefulSetYAMLPath(p, step)
		default:
			continue
		}
		if item = p.expandPlaceholders(item); !slices.Contains(items, item) {
			items = append(items, item)
		}
	}
	return items
}
