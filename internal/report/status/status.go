// Package status serves GET /v1/coverage, the JSON document behind the status
// page. It describes the members, which checks are able to compare them (their
// coverage), the progress of the scrub (the background scan of all keys), and
// an overall verdict on the cluster's consistency.
//
// The package keeps no state. Every value is read on demand from the proxy or
// from the components that compare members.
package status

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Server builds and serves the status document.
//
// Its fields must be set before any method is called and must not be modified
// afterwards. The functions are called for each request and must not block.
type Server struct {
	// ClusterName is the cluster's display name.
	ClusterName string

	// ClusterStatus returns the current state of the members.
	ClusterStatus func() Cluster

	// RuleCoverage returns which of the monitor's checks can query which
	// members.
	RuleCoverage func() []monitor.RuleCoverage

	// IsPaused reports whether the operator has paused all comparisons.
	IsPaused func() bool

	// ScrubStatus returns the status of the background scan, or nil if it has
	// not started yet. The field is nil if the scan is disabled.
	ScrubStatus func() *scrub.Status

	// RedactRange formats the bounds of a key range for display, without
	// revealing sensitive key names.
	RedactRange func(first, end []byte) (from, to string)

	// IncidentStatus returns the current state of the incident.
	IncidentStatus func() *report.Report

	// HasMismatch reports whether members have returned different responses,
	// even if no divergence has been confirmed yet.
	HasMismatch func() bool

	// LogLocation describes where the divergence log is stored.
	LogLocation func() string

	// RoutingNotes describes each endpoint to which clients are not routed, with
	// the reason.
	RoutingNotes func() []string

	// QuarantinedRanges describes each key range that is not read because
	// reading it may crash a member.
	QuarantinedRanges func() []string

	// TrafficCounts returns the current request counters.
	TrafficCounts func() TrafficCounts

	// MaxVerifiedAge is how long a member counts as consistent after one of its
	// responses last matched those of other members.
	MaxVerifiedAge time.Duration
}

// RegisterHandlers adds the handler for GET /v1/coverage to mux. The caller is
// responsible for access control.
func (s *Server) RegisterHandlers(mux *http.ServeMux) {
	mux.HandleFunc("GET /v1/coverage", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		// A write error means that the client has disconnected.
		_ = json.NewEncoder(escape.JSONWriter(w)).Encode(s.buildCoverage())
	})
}

// buildCoverage returns the status document for the current time.
func (s *Server) buildCoverage() Coverage {
	now := time.Now()
	cluster := s.ClusterStatus()
	cluster.Name = s.ClusterName
	rules := s.coverageOfAllRules(cluster)

	c := Coverage{
		Time:          now.UTC(),
		Cluster:       cluster,
		Checks:        summarizeChecks(rules),
		Scrub:         s.summarizeScrub(now),
		TrafficCounts: s.TrafficCounts(),
		RoutingNotes:  append([]string{}, s.RoutingNotes()...),
		LogLocation:   s.LogLocation(),
	}
	verdict, reason := s.decideVerdict(now, cluster, rules)
	c.Verdict, c.Reason = verdictLabels[verdict], reason
	return c
}

// SummaryLines returns a plain-text summary of the status document, for
// /readyz?verbose.
func (s *Server) SummaryLines() []string {
	c := s.buildCoverage()
	var lines []string
	for _, check := range c.Checks {
		lines = append(lines, check.Scope+": "+check.Description)
	}
	lines = append(lines, c.RoutingNotes...)
	return append(lines, "scrub: "+c.Scrub.Text, c.Verdict+": "+c.Reason, c.LogLocation)
}

// Coverage is the status document that /v1/coverage returns.
type Coverage struct {
	Time    time.Time `json:"time"`
	Verdict string    `json:"verdict"` // see verdictLabels
	Reason  string    `json:"why"`     // explains the verdict
	Cluster
	Checks        []CheckSummary `json:"compared"`
	Scrub         ScrubSummary   `json:"scrub"`
	TrafficCounts TrafficCounts  `json:"rates"`
	RoutingNotes  []string       `json:"clients"` // which endpoints receive no clients, since when and why
	LogLocation   string         `json:"log"`     // where the divergence log is stored
}

// A CheckSummary describes either the data that is compared on all members, or
// data that is not compared on one member, with the reason.
type CheckSummary struct {
	Scope       string `json:"members"` // "On all members" or "Not on NAME"
	Description string `json:"what"`
}

// A ScrubSummary describes the state of the background scan of all keys.
type ScrubSummary struct {
	State string `json:"state"` // "off", or the verdict of the scan
	Text  string `json:"text"`

	// Progress is the fraction of the keys that have been compared since the
	// event that last triggered a scan.
	Progress float64 `json:"progress"`

	SkippedRanges []SkippedRange `json:"gaps,omitempty"`
}

// A SkippedRange is a range of keys that could not be compared.
type SkippedRange struct {
	From   string `json:"from"`
	To     string `json:"to,omitempty"` // empty means the end of the key space
	Reason string `json:"reason"`
}

// RedactSkippedRanges converts the ranges that a scan skipped for display. Their
// bounds are passed through redact, because they may contain the names of
// sensitive keys.
func RedactSkippedRanges(ranges []scrub.SkippedRange, redact func(first, end []byte) (from, to string)) []SkippedRange {
	var redacted []SkippedRange
	for _, r := range ranges {
		from, to := redact(r.From, r.To)
		redacted = append(redacted, SkippedRange{from, to, r.Reason.Message()})
	}
	return redacted
}

// TrafficCounts holds counters of client requests and of the comparisons that
// they triggered, since the process started.
type TrafficCounts struct {
	Forwarded int64 `json:"forwarded"`
	Sampled   int64 `json:"sampled"`
	Compared  int64 `json:"compared"`
	Dropped   int64 `json:"dropped"`
}

// summarizeChecks returns one summary of the data that is compared on all
// members, followed by one for each member and reason for which some data is
// not compared.
func summarizeChecks(rules []monitor.RuleCoverage) []CheckSummary {
	type exclusion struct{ memberName, reason string }
	var (
		comparedOnAll []string
		exclusions    []exclusion // in order of first occurrence
		excludedData  = map[exclusion][]string{}
	)
	skipsAnyMember := func(rule verify.Rule) bool {
		return slices.ContainsFunc(rules, func(r monitor.RuleCoverage) bool {
			return r.Rule == rule && r.SkipReason != ""
		})
	}

	for _, r := range rules {
		data := monitor.InfoFor(r.Rule).ComparedData
		switch {
		case r.SkipReason != "":
			e := exclusion{cmp.Or(r.MemberName, r.MemberID.String()), r.SkipReason}
			if excludedData[e] == nil {
				exclusions = append(exclusions, e)
			}
			excludedData[e] = append(excludedData[e], data)
		case !skipsAnyMember(r.Rule) && !slices.Contains(comparedOnAll, data):
			comparedOnAll = append(comparedOnAll, data)
		}
	}

	summaries := []CheckSummary{}
	if comparedOnAll != nil {
		summaries = append(summaries, CheckSummary{"On all members", strings.Join(comparedOnAll, ", ")})
	}
	for _, e := range exclusions {
		description := strings.Join(excludedData[e], ", ") + ": " + e.reason
		summaries = append(summaries, CheckSummary{"Not on " + e.memberName, description})
	}
	return summaries
}

// coverageOfAllRules returns the coverage of the key check, followed by that of
// the monitor's checks. The key check covers every reachable member unless
// comparisons are paused.
func (s *Server) coverageOfAllRules(c Cluster) []monitor.RuleCoverage {
	rules := []monitor.RuleCoverage{}
	unreachableReasons := map[quorum.MemberID]string{} // by member ID
	for _, m := range c.Members {
		switch {
		case m.Endpoint == "":
			unreachableReasons[m.ID] = "no way to it is known"
		case !m.Reachable:
			unreachableReasons[m.ID] = "does not answer"
		}

		skipReason := unreachableReasons[m.ID]
		if skipReason == "" && s.IsPaused() {
			skipReason = "the shadow is paused"
		}
		rules = append(rules, monitor.RuleCoverage{
			Rule:       verify.RuleKey,
			MemberID:   m.ID,
			MemberName: m.Name,
			SkipReason: skipReason,
		})
	}

	for _, r := range s.RuleCoverage() {
		// A check's last request may have succeeded before the member became
		// unreachable.
		r.SkipReason = cmp.Or(r.SkipReason, unreachableReasons[r.MemberID])
		rules = append(rules, r)
	}
	return rules
}

func (s *Server) summarizeScrub(now time.Time) ScrubSummary {
	if s.ScrubStatus == nil {
		return ScrubSummary{State: "off", Text: "off (--scrub-interval=0): only keys that clients touch are compared"}
	}
	status := s.ScrubStatus()
	if status == nil {
		// Summary accepts a nil receiver.
		return ScrubSummary{State: scrub.StateName(verify.Inconclusive), Text: status.Summary(now)}
	}
	return ScrubSummary{
		State:         scrub.StateName(status.Verdict),
		Text:          status.Summary(now),
		Progress:      min(1, status.Progress),
		SkippedRanges: RedactSkippedRanges(status.SkippedRanges, s.RedactRange),
	}
}

// verdictLabels holds the word that the status document uses for each verdict.
var verdictLabels = map[verify.Verdict]string{
	verify.Consistent:   "well",
	verify.Divergent:    "divergent",
	verify.Inconclusive: "unknown",
}

// maxListedReasons limits the number of reasons that are spelled out for an
// inconclusive verdict.
const maxListedReasons = 3

// decideVerdict returns the overall verdict and its explanation. The verdict is
// divergent while an incident is open. A member that could not be compared is
// never assumed to be consistent.
func (s *Server) decideVerdict(now time.Time, c Cluster, rules []monitor.RuleCoverage) (verify.Verdict, string) {
	if event := s.IncidentStatus(); event.Status == report.StatusDivergent {
		return verify.Divergent, event.Summary
	}

	reasons := s.inconclusiveReasons(now, c, rules)
	if len(reasons) == 0 {
		return verify.Consistent, fmt.Sprintf("all %d members answer, and nothing is known to differ", len(c.Members))
	}
	if omitted := len(reasons) - maxListedReasons; omitted > 0 {
		reasons = append(reasons[:maxListedReasons], fmt.Sprintf("and %d more", omitted))
	}
	return verify.Inconclusive, strings.Join(reasons, "; ")
}

// inconclusiveReasons returns the reasons, if any, why the cluster cannot be
// reported as consistent although no incident is open.
func (s *Server) inconclusiveReasons(now time.Time, c Cluster, rules []monitor.RuleCoverage) []string {
	switch len(c.Members) {
	case 0:
		return []string{"no member has told who the members are: check --endpoints"}
	case 1:
		return []string{"there is one member only, and nobody to compare it with"}
	}

	var reasons []string
	add := func(format string, args ...any) { reasons = append(reasons, fmt.Sprintf(format, args...)) }
	if s.IsPaused() {
		add("the shadow is paused")
	}
	for _, description := range s.QuarantinedRanges() {
		add("a range is quarantined: %s", description)
	}
	if s.HasMismatch() {
		add("some answers differ: members are being compared again")
	}

	// Skipped checks are not listed for unreachable members, which already have
	// a reason, or for learners, which cannot serve most checks.
	ignoreSkippedChecks := map[quorum.MemberID]bool{}
	for _, m := range c.Members {
		ignoreSkippedChecks[m.ID] = !m.Reachable || m.Role == roleLearner
		name := cmp.Or(m.Name, m.ID.String())
		switch verifiedAge := now.Sub(m.LastVerifiedAt); {
		case !m.Reachable && m.ConnError != "":
			add("%s: %s", name, m.ConnError)
		case !m.Reachable:
			add("%s does not answer", name)
		case slices.Contains(m.Alarms, "CORRUPT"):
			add("etcd itself has raised the alarm CORRUPT for %s", name)
		case m.LastVerifiedAt.IsZero():
			add("no key of %s was compared yet", name)
		case verifiedAge > s.MaxVerifiedAge:
			add("no key of %s was found equal to others' for %v", name, verifiedAge.Round(time.Minute))
		}
	}
	for _, r := range rules {
		if r.SkipReason != "" && !ignoreSkippedChecks[r.MemberID] && r.Rule != verify.RuleKey {
			name := cmp.Or(r.MemberName, r.MemberID.String())
			add("%s of %s are not compared: %s", monitor.InfoFor(r.Rule).ComparedData, name, r.SkipReason)
		}
	}

	// A scan is also in progress after a member has reconnected, because it may
	// have restarted with different data.
	if scan := s.summarizeScrub(now); len(reasons) == 0 && scan.State == scrub.StateName(verify.Inconclusive) {
		add("not all keys are compared yet: %s", scan.Text)
	}
	return reasons
}
