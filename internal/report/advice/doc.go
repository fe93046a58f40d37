// Package advice decides what an operator should do about a report.
//
// [NextSteps] is the only source of the steps that check, check-snapshot, status and the status
// page show. The steps need not solve everything at once: they often address the most urgent
// problem, and rely on the operator to check again. The package does no I/O and keeps no state.
// "Next steps" in docs/design/repair.md lists its rules and the precondition of each action.
//
// # Terms
//
//   - A notice says what was observed, and a step says what to do. The main steps of a repair, a
//     recovery or a restore have a typed action, even if they only run a check. Other advice, such
//     as a compaction, an upgrade or an undo, has no action. A step has a condition if it depends
//     on something that only the operator knows, and its text must state that condition. The tests
//     follow the actions and conditions in a model of a cluster.
//   - A status is a whole report from "parallax serve", as "parallax status" prints it. It is not
//     to be confused with the Status fields. Unlike a check, it is not based on the members'
//     databases, so it refers the operator to a check for the repair command.
//   - A repair replaces one member, the target, with a copy of the kept members. "repair remove"
//     stops and removes the target, and "repair rejoin" adds it back as a learner and promotes it.
//     A restore replaces the data of all members with a snapshot.
//   - A silent member does not respond. It may be down, stalled, or unreachable from this host.
//     It is missing if it ought to be running: it is neither under repair nor possibly stale.
//   - Members are conflicting if they differ and no side has a majority.
//   - A stale entry is a removed member that is still in the member list. It looks like a silent
//     member, but removing it again can crash every member on etcd 3.6.
//   - A member lacks its vote if it is listed as a voter, but raft treats it as a learner.
//
// # From a report to its steps
//
// NextSteps (advice.go) first handles the reports that override all other advice, such as a failed
// --save (save.go), a requested restore (restore.go) or a proxy's open incident (incident.go).
//
// Wrong data comes next. Suppose that m3 differs from m1 and m2. planReplacement
// (diagnose_repair.go) makes m3 the target and keeps m1 and m2. The plan's blocker method then
// looks for a reason why the repair would be unsafe or refused, using rules that it shares with
// "parallax repair" (obstacle.go). repair.go turns the answer into steps: either how to clear the
// blocker, or the commands that move the leadership away from m3 and replace it.
//
// If no data is known to be wrong, memberProblem (diagnose_members.go) picks the most urgent
// availability problem, such as a lost quorum, and absent.go turns it into steps. The remaining
// notices get their steps from tables (notices.go). members.go has the predicates with which all
// these files select members, and commands.go builds the command lines that they share.
//
// A function that returns a step returns it complete. Callers only select and order steps.
package advice
