// Package next implements "parallax repair next", which carries out a repair
// one step at a time. A step is either a request to etcd's API, which the
// command performs after asking for confirmation, or a command for a member's
// host, which it only prints.
//
// # Interruptions
//
// The command saves a step in the state directory before it acts, and never
// relies on recording that the step succeeded. Instead, the next run observes
// the cluster, and the planner decides from that whether the step is complete.
// It therefore makes no difference at which point a run is interrupted.
package next

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
	"github.com/etcd-parallax/parallax/internal/repair/session"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// Options configures [Run]. It must not be copied after flags have been bound
// to it, because a run fills in the unset flags from the environment.
type Options struct {
	session.Options
	Confirm confirm.Options

	// OutputFormat is "text" or "json".
	OutputFormat string
}

// These errors are returned wrapped in a [cli.ExitError] with the code
// [cli.ExitInconclusive].
var (
	errPlanChanged       = errors.New("the plan changed before the step could begin, so nothing was changed")
	errLearnerDiffers    = errors.New("the learner differs from the other members, so it was not promoted")
	errPermissionDenied  = errors.New("a repair requires an etcd user with the root role")
	errNoRoomForSnapshot = errors.New("the repair has to save a snapshot first")
	errStillWaiting      = errors.New("the repair cannot continue yet")
)

const (
	// maxWait limits the wait for a leader or for a voter to catch up.
	maxWait = time.Minute
	// maxLearnerWait limits the wait for a learner, which may have to receive
	// the whole database.
	maxLearnerWait = 10 * time.Minute
	// maxFullScans limits the attempts to compare all keys in one run.
	maxFullScans = 3
	// retryInterval is the pause between two observations while waiting.
	retryInterval = time.Second

	// fullScanActivity is the progress message for a comparison of all keys.
	fullScanActivity = "comparing all keys"
)

// A repairStepRunner holds the state of one run of the command.
type repairStepRunner struct {
	*Options
	session *session.Session
	// waitProgress prints a message when the command has to wait. statusLine
	// shows routine activity, and leaves nothing on the screen.
	waitProgress, statusLine *cli.Progress
	// textOutput receives the output for the operator.
	textOutput io.Writer
	// lastPlanningResult holds the findings and the plan from the latest
	// observation of the cluster, or is nil before the first one.
	lastPlanningResult *session.PlanningResult
}

// Run performs or prints the next step of the repair of the cluster at
// o.Target. It returns nil if it did so, or if there is nothing to repair.
// Otherwise, the error carries the exit code as a [cli.ExitError].
func Run(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	r := &repairStepRunner{
		Options: o, waitProgress: cli.NewProgress(stderr), statusLine: cli.NewProgress(stderr), textOutput: stdout,
	}
	r.statusLine.EphemeralMessages = true
	if o.OutputFormat == "json" {
		r.textOutput = stderr
		if o.Confirm.AssumeYes || o.Confirm.DryRun {
			r.textOutput = io.Discard
		}
	}
	var err error
	r.session, err = session.Open(ctx, &o.Options, r.statusLine)
	if err != nil {
		return err
	}
	defer r.session.Close()

	err = r.run(ctx)
	r.statusLine.Clear()
	exitErr, _ := errors.AsType[cli.ExitError](err)
	if err != nil && exitErr.Code != cli.ExitUsage {
		if ctx.Err() != nil {
			err = errors.New("interrupted; it is safe to run this command again")
		}
		err = cli.ExitError{Code: cli.ExitInconclusive, Err: err}
	}
	if o.OutputFormat == "json" {
		return r.writeJSON(stdout, err)
	}
	return err
}

// writeJSON writes the report of a run that ended with runErr, and returns the
// error of the command.
func (r *repairStepRunner) writeJSON(stdout io.Writer, runErr error) error {
	if r.lastPlanningResult == nil {
		// Return runErr instead of the error from WriteFailureReport, which has the
		// same exit code but lacks the message.
		_ = cli.WriteFailureReport(stdout, "json", report.CodeRepairBlocked, runErr)
		return runErr
	}
	if runErr != nil {
		notice := report.Noticef(report.CodeRepairBlocked, "%s.", strings.TrimSuffix(runErr.Error(), "."))
		r.lastPlanningResult.Report.MarkInconclusive(notice)
	}
	if err := r.lastPlanningResult.Report.WriteJSON(stdout); err != nil && runErr == nil {
		return cli.ExitErrorFor(r.lastPlanningResult.Report, err)
	}
	return runErr
}

func (r *repairStepRunner) run(ctx context.Context) error {
	if err := r.StateStore.CheckNoRootOwnedRepair(); err != nil {
		return err
	}
	if !r.Confirm.DryRun {
		if err := r.session.Lock(); err != nil {
			return err
		}
	}
	if err := r.observeUntilActionable(ctx, false); err != nil {
		return errors.Join(err, r.saveIfRepairStarted())
	}
	if r.lastPlanningResult.Plan == nil {
		return r.reportNoRepairPlan()
	}

	step := r.lastPlanningResult.Plan.NextStep
	if step.Action == repair.ActionDone {
		return r.finishRepair()
	}
	if r.DoneStepNumber != 0 && r.reportedPlan().NextStep.PerformedByParallax {
		return r.recordOperatorCompletedStep()
	}
	if err := r.checkRootRole(ctx); err != nil {
		return err
	}
	if step.Action == repair.ActionSaveSnapshot {
		if err := r.checkSpaceForSnapshot(step.Member); err != nil {
			return err
		}
	}
	if r.reportedPlan().NextStep.PerformedByParallax {
		return r.confirmAndPerform(ctx, step)
	}
	text := repairtext.FormatNextStep(r.reportedPlan())
	if r.Confirm.DryRun {
		return r.print(text + "Dry run: nothing was saved. Before you do this step, run \"parallax repair next\" " +
			"without --dry-run.\n")
	}
	// Save first, because the operator acts on whatever is printed.
	if err := r.session.Save(); err != nil {
		return err
	}
	return r.print(text)
}

// reportedPlan returns the latest plan in the form in which the report presents
// it to the operator.
func (r *repairStepRunner) reportedPlan() *report.RepairPlan {
	return r.lastPlanningResult.Report.Diagnosis.Repair
}

func (r *repairStepRunner) print(text string) error {
	r.statusLine.Clear()
	if _, err := io.WriteString(r.textOutput, text); err != nil {
		return fmt.Errorf("failed to write the output: %w", err)
	}
	return nil
}

// saveIfRepairStarted saves what this run has learned, such as the result of a
// full scan or a --done flag, if an earlier run has already saved the repair.
// It is called before the operator has confirmed a step, so it does not begin a
// repair, and it saves nothing if --keep is set.
func (r *repairStepRunner) saveIfRepairStarted() error {
	hasPlan := r.lastPlanningResult != nil && r.lastPlanningResult.Plan != nil
	if r.Confirm.DryRun || !hasPlan || !r.session.HasSavedState() || len(r.KeepMembers) > 0 {
		return nil
	}
	return r.session.Save()
}

func (r *repairStepRunner) observe(ctx context.Context, fullScan bool) error {
	outcome, err := r.session.Observe(ctx, session.ObserveOptions{FullScan: fullScan, OnPhase: r.statusLine.PrintOnce})
	if err != nil {
		return err
	}
	r.lastPlanningResult = outcome
	return nil
}

// observeUntilActionable observes the cluster until the next step is neither a
// comparison of all keys nor a wait, both of which it performs itself. If
// fullScan is true, the first observation compares all keys. If it returns nil,
// r.lastPlanningResult has either no plan, or a plan whose next step is
// [repair.ActionDone] or one of the numbered steps that are shown to the
// operator.
func (r *repairStepRunner) observeUntilActionable(ctx context.Context, fullScan bool) error {
	var (
		waitStartedAt time.Time
		numFullScans  int
	)
	for {
		if err := r.observe(ctx, fullScan); err != nil {
			return err
		}
		if fullScan {
			numFullScans++
		}
		wait := r.reasonToReobserve(numFullScans)
		if wait == nil {
			return r.lastPlanningResult.CannotPlanErr
		}

		if wait.needsFullScan {
			if numFullScans >= maxFullScans {
				return r.stillWaitingError("not all keys could be compared")
			}
			fullScan = true
		} else {
			waitStartedAt = cmp.Or(waitStartedAt, time.Now())
			if time.Since(waitStartedAt) > wait.maxTotalWait {
				return r.stillWaitingError(
					fmt.Sprintf("Parallax gave up after %s of %s", wait.maxTotalWait, wait.progressMessage))
			}
			fullScan = false
		}
		r.waitProgress.PrintOnce(wait.progressMessage)
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// A reobserveReason is a reason to observe the cluster again.
type reobserveReason struct {
	// progressMessage describes the wait in a progress message.
	progressMessage string
	// needsFullScan is true if the next observation has to compare all keys.
	needsFullScan bool
	// maxTotalWait is how long observeUntilActionable keeps polling the cluster
	// for the awaited event, such as a leader election, before it gives up. The
	// time counts from its first wait, even if that had another reason. It is
	// ignored if needsFullScan is true, because maxFullScans limits full scans.
	maxTotalWait time.Duration
}

// reasonToReobserve returns what r.lastPlanningResult requires before the
// repair can continue, or nil if there is nothing to wait for.
func (r *repairStepRunner) reasonToReobserve(numFullScans int) *reobserveReason {
	fullScan := &reobserveReason{progressMessage: fullScanActivity, needsFullScan: true}
	o := r.lastPlanningResult
	switch {
	case session.IsTemporary(o.CannotPlanErr):
		return &reobserveReason{progressMessage: "waiting for all members to be comparable", maxTotalWait: maxWait}
	case o.CannotPlanErr != nil:
		return nil
	case o.Plan == nil:
		// If the time-limited scan was incomplete, compare all keys once before
		// concluding that no repair is needed. A divergence may be among the keys
		// that the scan did not reach.
		if numFullScans == 0 && o.Report.HasNotice(report.CodeScanIncomplete) {
			return fullScan
		}
		return nil
	}

	step := o.Plan.NextStep
	if step.Action != repair.ActionFullScan && step.Action != repair.ActionWaitForSync {
		return nil
	}
	isLearner := func(m repair.Member) bool { return m.ID == step.Member && m.IsLearner }
	activity := "waiting for " + cmp.Or(step.Name, step.Member.String()) + " to catch up"
	switch {
	case !slices.ContainsFunc(o.ClusterState.Members, func(m repair.Member) bool { return m.IsLeader }) &&
		(step.Action == repair.ActionWaitForSync || step.Reason == repair.ReasonElectionPending):
		return &reobserveReason{progressMessage: "waiting for a leader", maxTotalWait: maxWait}
	case step.Action == repair.ActionFullScan:
		return fullScan
	case slices.ContainsFunc(o.ClusterState.Members, isLearner):
		return &reobserveReason{progressMessage: activity, maxTotalWait: maxLearnerWait}
	}
	return &reobserveReason{progressMessage: activity, maxTotalWait: maxWait}
}

// stillWaitingError prints the planner's explanation of the current wait, and
// returns the error that ends the run.
func (r *repairStepRunner) stillWaitingError(reason string) error {
	if r.lastPlanningResult.CannotPlanErr != nil {
		return r.lastPlanningResult.CannotPlanErr
	}
	err := fmt.Errorf(`%w: %s; run "parallax diagnose" for details`, errStillWaiting, reason)
	return errors.Join(err, r.print(repairtext.FormatNextStep(r.reportedPlan())))
}

// recordOperatorCompletedStep records --done without going on to a step that
// changes the cluster. If the operator passes both --done and --yes, the --yes
// must not confirm the next step, whose warnings the operator has not seen yet.
func (r *repairStepRunner) recordOperatorCompletedStep() error {
	if r.Confirm.DryRun {
		return r.print(fmt.Sprintf("Dry run: step %d would be recorded as complete.\n", r.DoneStepNumber))
	}
	if err := r.session.Save(); err != nil {
		return err
	}
	return r.print(fmt.Sprintf("Step %d is recorded as complete. To continue, run: %s\n",
		r.DoneStepNumber, escape.Text(r.reportedPlan().ContinueCommand)))
}

// reportNoRepairPlan handles a cluster that needs no repair, or none that this
// command can carry out.
func (r *repairStepRunner) reportNoRepairPlan() error {
	rep := r.lastPlanningResult.Report
	if rep.Status != report.StatusConsistent {
		advice := append([]string{`Run "parallax diagnose" for details.`}, rep.Diagnosis.NextSteps...)
		if rep.Status == report.StatusDivergent {
			advice = []string{fmt.Sprintf(`Replacing a member does not repair this. See "parallax runbook %s".`,
				rep.Diagnosis.Cause)}
		}
		return fmt.Errorf("there is no repair plan: %s.\n%s", escape.Text(rep.Summary), strings.Join(advice, "\n"))
	}

	message := "Nothing to repair: " + rep.Summary + "."
	if r.lastPlanningResult.RepairUnnecessary {
		message = "The repair is no longer needed: " + rep.Summary + "."
		if !r.Confirm.DryRun {
			if err := r.session.FinishRepair(); err != nil {
				return err
			}
		}
	}
	rep.Diagnosis.Repair = &report.RepairPlan{
		NextStep: report.RepairStep{Action: report.ActionDone, Description: message},
	}
	return r.print(escape.Text(message) + "\n")
}

// finishRepair prints the final instructions of the repair, and then archives
// its state file. In the other order, an interruption could lose those
// instructions.
func (r *repairStepRunner) finishRepair() error {
	if err := r.print(repairtext.FormatNextStep(r.reportedPlan())); err != nil {
		return err
	}
	if r.Confirm.DryRun || !r.session.HasSavedState() {
		return nil
	}
	return r.session.FinishRepair()
}

// confirmAndPerform carries out a step that uses etcd's API.
func (r *repairStepRunner) confirmAndPerform(ctx context.Context, step repair.Step) error {
	if err := r.saveIfRepairStarted(); err != nil {
		return err
	}
	if err := r.print(repairtext.FormatNextStep(r.reportedPlan())); err != nil {
		return err
	}
	if confirmed, err := r.confirmStep(ctx, step); !confirmed {
		return err
	}
	if err := r.recheckStep(ctx, step); err != nil {
		return err
	}
	if err := r.session.Save(); err != nil {
		return err
	}

	result, err := r.perform(ctx, step)
	if err != nil {
		return err
	}
	if err := r.print(escape.Text(result) + "\n"); err != nil {
		return err
	}

	// After the last step, try to end the repair at once. The operator might not
	// run the command again, and the state would get in the way of a later repair.
	if performed := r.lastPlanningResult; len(performed.Plan.LaterSteps) == 0 {
		err := r.observeUntilActionable(ctx, false)
		if err == nil && r.lastPlanningResult.Plan != nil &&
			r.lastPlanningResult.Plan.NextStep.Action == repair.ActionDone {
			return r.finishRepair()
		}
		r.lastPlanningResult = performed
	}
	return r.print("To continue, run: " + escape.Text(r.reportedPlan().ContinueCommand) + "\n")
}

func (r *repairStepRunner) confirmStep(ctx context.Context, step repair.Step) (confirmed bool, err error) {
	if step.RisksDataOrQuorum {
		return r.Confirm.AskForName(ctx, r.textOutput, cmp.Or(step.Name, step.Member.String()))
	}
	return r.Confirm.Ask(ctx, r.textOutput, "Proceed?")
}

// recheckStep observes the cluster again after the confirmation, and returns an
// error unless step is still the next step. Before a promotion, it also
// compares all keys.
func (r *repairStepRunner) recheckStep(ctx context.Context, step repair.Step) error {
	if r.Confirm.AssumeYes && (step.Action == repair.ActionSaveSnapshot || step.Action == repair.ActionMoveLeader) {
		// Skip the second observation. With --yes, no time has passed since the
		// first, and neither saving a snapshot nor transferring leadership carries
		// any risk. Observing again would only prolong the time for which the
		// divergent member serves clients.
		return nil
	}
	confirmed := r.lastPlanningResult.Plan
	isPromotion := step.Action == repair.ActionPromoteLearner
	if isPromotion {
		r.waitProgress.PrintOnce(fullScanActivity)
	}
	for attempt := 1; ; attempt++ {
		if err := r.observeUntilActionable(ctx, isPromotion); err != nil {
			return err
		}
		if isPromotion && r.learnerHasUniqueData(step.Member) {
			r.session.MarkLearnerDivergent(step.Member)
			return errors.Join(fmt.Errorf("%w; the next step replaces it with a new learner: %s",
				errLearnerDiffers, r.reportedPlan().ContinueCommand), r.session.Save())
		}
		if !isSameStep(confirmed, r.lastPlanningResult.Plan) {
			return fmt.Errorf("%w; run this command again to see the new step", errPlanChanged)
		}
		if !isPromotion || r.hasComparedAllKeys() {
			return nil
		}
		if attempt == maxFullScans {
			return fmt.Errorf("%w: not all keys of the learner could be compared, so it was not promoted; "+
				`run "parallax check" for details`, errStillWaiting)
		}
	}
}

// isSameStep reports whether the operator's confirmation of the plan confirmed
// still applies to current, which may be nil: current has the same next step,
// with no greater risk, and replaces the same members.
func isSameStep(confirmed, current *repair.Plan) bool {
	if current == nil {
		return false
	}
	a, b := confirmed.NextStep, current.NextStep
	return a.Action == b.Action && a.Member == b.Member && a.PeerURL == b.PeerURL &&
		(a.RisksDataOrQuorum || !b.RisksDataOrQuorum) && (a.PausesWrites || !b.PausesWrites) &&
		slices.Equal(confirmed.Replace, current.Replace)
}

// learnerHasUniqueData reports whether the latest observation found data on the
// learner that no other member has.
func (r *repairStepRunner) learnerHasUniqueData(learner repair.ID) bool {
	isLearnerAlone := func(group []repair.ID) bool { return slices.Equal(group, []repair.ID{learner}) }
	return slices.ContainsFunc(r.lastPlanningResult.ClusterState.Divergences, func(d repair.Divergence) bool {
		return slices.ContainsFunc(d.AgreeingGroups, isLearnerAlone)
	})
}

// hasComparedAllKeys reports whether the latest observation has found all
// current keys to be equal on all reachable members.
func (r *repairStepRunner) hasComparedAllKeys() bool {
	c := r.lastPlanningResult.ClusterState
	return c.ScanComplete && !c.ScanMissedRecentWrites && len(c.Divergences) == 0
}
