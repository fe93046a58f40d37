// Package report defines the JSON document in which Parallax describes a cluster, and renders that
// document as text for operators.
//
// The check, check-snapshot and status commands all print a [Report], and GET /v1/status serves the
// same type. Each fills in only the sections that apply to it, but a field has the same meaning
// everywhere.
//
// # Terms
//
//   - A finding (divergence.Finding) is a confirmed result of a comparison. It divides the members or
//     snapshot files, together called sources, into groups that agree. A [Difference] is the
//     redacted form of a finding that appears in a report.
//   - If one group has a majority of the voters, the other members are divergent. Otherwise the
//     finding is a tie, and all of its members are conflicting. Either way, they are suspects.
//   - Damage is a defect that is visible without comparing sources, such as a malformed page.
//   - A [Notice] is a message with a stable code. It describes damage, gives a reason why something
//     could not be compared, or is just a warning.
//   - A revision offset means that members have different revisions after the same raft entries,
//     for example because one member skipped a write. Every key written afterward then differs in
//     its revision numbers, so reports play down such "renumbered" keys.
//   - An [Incident] is a period during which "parallax serve" knows that the members differ.
//   - The verdict is the report's [Status] together with its one-sentence summary.
//
// # Building a report
//
// Suppose that a check finds that m2 has lost a key. The caller creates a report with [New] and
// fills in its members. It collects its findings in a [Findings], and passes them to
// [Report.AddFindings] (findings.go), which lists the key and marks both m2 and the report as
// divergent. The caller records anything that it couldn't compare with [Report.MarkInconclusive].
// These methods only ever make the status worse:
//
//	consistent < inconclusive < damaged < divergent
//
// Finally, the caller writes the summary, gets the next steps from package advice, and calls
// [Report.WriteJSON] or [Report.WriteText] (text.go). A Report has no locking, and must not be
// modified while another goroutine uses it.
//
// # Untrusted text
//
// Text from etcd, such as member names, may be stored in a report unescaped. WriteJSON and
// WriteText escape it, so that it can't inject terminal control sequences. They don't redact
// anything: sensitive key names must be redacted before they are added (see package redact).
//
// # Generated documentation
//
// The JSON Schema in docs/reference is generated from this package. The doc comments on the
// report's types, fields and constants become its descriptions, which is why they use JSON names
// such as difference_counts. Run "make generate" after changing those declarations or their
// comments.
package report
