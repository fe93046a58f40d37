package status

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// This file produces all sentences about routing decisions, for the log and for the status report.
// They state what was observed and may suggest what to check, but never assert a cause: a member
// that lists only itself may have been wiped, or may hold the only copy of the data.

const watchCacheAdvice = "Restart any client that used this endpoint and caches watch results."

// routingNotices returns warnings about endpoints that are out of rotation, and about anything else
// that limits failover.
func routingNotices(s InstanceState) (notices []report.Notice) {
	decision, isProxy := s.Routing, s.Proxy != nil
	for _, e := range decision.Exclusions {
		if needsWarning(e, s) {
			notices = append(notices, ExcludedEndpointNotice(e, decision.Pin.Cluster(), s.Names.Member))
		}
	}

	if decision.IsOnCopiedHost {
		notices = append(notices, report.Noticef(report.CodeCopiedHost,
			"This host's member does not work, and %s.", report.CopiedHostMessage))
	}
	if isProxy {
		notices = append(notices, unansweredNotices(s)...)
	}
	if isProxy && decision.IsBlind && s.Proxy.HasUsableEndpoint && !s.lacksGRPC() {
		notices = append(notices, report.Noticef(report.CodeProbesRefused, "The members refuse Parallax's Status "+
			"probes, so Parallax balances clients over the endpoints that are alive. It cannot recognize a wiped, "+
			"restored or divergent member until the members accept its credentials."))
	}
	if isProxy && decision.LacksFailover {
		notices = append(notices, report.Noticef(report.CodeNoFailover, "Clients can use only one of the %d voting "+
			"members, and cannot leave it if it fails.", len(decision.Pin.Voters)))
	}
	if isProxy && decision.ReliesOnLoadBalancer {
		notices = append(notices, report.Noticef(report.CodeLoadBalancer, "%s is a load balancer, so Parallax cannot "+
			"keep clients away from a member that fails.", decision.LoadBalancers[0]))
	}
	return notices
}

// unansweredNotices warns about the endpoints that get new clients, but do not answer them.
func unansweredNotices(s InstanceState) (notices []report.Notice) {
	for _, ep := range slices.Concat(s.Routing.Priority...) {
		if n := s.Proxy.Unanswered[ep]; n > 0 && s.Routing.IsInRotation(ep) {
			notices = append(notices, report.Noticef(report.CodeClientsUnanswered,
				"New clients get no answer from %s, although it passes its probes: it has sent nothing on %s.",
				ep, report.Plural(n, "connection")))
		}
	}
	return notices
}

// needsWarning reports whether an exclusion tells the operator something that the rest of the
// status does not.
func needsWarning(e routing.Exclusion, s InstanceState) bool {
	switch {
	case e.Reason >= routing.ReasonLoop:
		// Such an endpoint is also left out of comparisons, so it concerns an observer too.
		return true
	case s.Proxy == nil:
		return false
	case e.Reason == routing.ReasonDivergent:
		// A successful drain is good news, which the clients' summary reports.
		return !s.Routing.IsDrained(e.Status.MemberID)
	}
	return !s.hasProblemAt(e.Endpoint.String())
}

// ExcludedEndpointNotice explains how Parallax treats an endpoint that is out of rotation, what it
// has observed there, and what the operator can do. pinned is the cluster that Parallax uses, and
// name returns a member's display name.
func ExcludedEndpointNotice(
	e routing.Exclusion, pinned routing.Cluster, name func(quorum.MemberID) string,
) report.Notice {
	action := "uses %s only as a last resort"
	switch {
	case e.Reason >= routing.ReasonLoop, e.Reason == routing.ReasonDivergent:
		// Reasons are ordered by severity. These endpoints are never even a last resort.
		action = "refuses to use %s"
	case e.Action == endpoint.Redirect:
		action = "routes new requests away from %s"
	case e.Action != endpoint.Keep:
		action = "routes its clients away from %s"
	}

	condition, outlook := describeExclusion(e, pinned, name(e.Status.MemberID))
	notice := report.Noticef(report.CodeEndpointExcluded, "Parallax %s, because %s (since %s UTC). %s",
		fmt.Sprintf(action, e.Endpoint), condition, e.Since.UTC().Format(time.DateTime), outlook)

	// The other exclusions end by themselves, or come with a notice that has its own step.
	if e.Reason == routing.ReasonLoop || (e.Reason == routing.ReasonNotVoter && !e.Status.IsLearner) {
		notice.Remedy = "If no member will respond at " + e.Endpoint.String() + ", correct --endpoints."
	}
	return notice
}

// describeExclusion returns a clause that states why e is out of rotation, and complete sentences
// that say what happens next. If a probe has failed, the endpoint's [cluster.Problem] has the cause.
func describeExclusion(e routing.Exclusion, pinned routing.Cluster, name string) (condition, outlook string) {
	s := e.Status
	member := "it"
	if s.MemberID != 0 {
		member = "member " + name
	}

	const returns = "It returns to rotation once "
	switch e.Reason {
	case routing.ReasonUnidentified:
		if s.StatusRejected {
			return "it rejects Parallax's Status requests", returns + "it accepts them."
		}
		return "it has not been identified as a member of the cluster", returns + "it has."
	case routing.ReasonDivergent:
		return member + " has diverged from the majority", returns + "it is repaired."
	case routing.ReasonRecovering:
		return member + " has recently failed its probes", returns + "it has been stable."
	case routing.ReasonUnhealthy:
		// Blame a missing leader only if the member is still responding.
		if s.IsLeaderless && s.IsCurrent {
			return member + " has no leader", returns + "it has one."
		}
		return member + " fails its probes", returns + "it passes them."
	case routing.ReasonNotVoter:
		if s.IsLearner {
			return member + " is a learner", returns + "it is a voting member."
		}
		return member + " is not in the member list", returns + "a voting member responds there."
	case routing.ReasonLoop:
		return "it points back to this Parallax instance", returns + "a voting member responds there."
	case routing.ReasonForeignCluster:
		return describeOtherClusterEndpoint(e, pinned)
	default:
		return "its state is " + e.Reason.String(), "Check the member's log."
	}
}

// describeOtherClusterEndpoint is describeExclusion for an endpoint that
// belongs to another cluster.
func describeOtherClusterEndpoint(e routing.Exclusion, pinned routing.Cluster) (condition, advice string) {
	condition = fmt.Sprintf("it last responded as member %s of %s, whereas Parallax uses %s",
		e.Status.MemberID, describeCluster(e.Status.Cluster()), describeCluster(pinned))

	var sentences []string
	if e.Status.IsInClonedCluster {
		// Without this sentence, the message would appear to describe the same cluster twice.
		sentences = append(sentences, "The two have the same IDs but different raft logs.")
	} else if e.Status.Cluster().HasIDsOf(pinned) {
		sentences = append(sentences, "The two have the same IDs, but that cluster has started over without the data.")
	}

	// A refusal is recorded only while a voter of the other cluster responds at the endpoint.
	if e.ClusterSwitchRefusal.Reason != "" {
		sentences = append(sentences, describeClusterSwitchRefusal(e), fmt.Sprintf(
			"If that cluster has the data that clients should use, set --accept-cluster=%s; "+
				"clients then no longer see data that only the current cluster has.",
			e.ClusterSwitchRefusal.AcceptClusterToken))
	}
	sentences = append(sentences, `See "parallax runbook foreign-cluster".`, watchCacheAdvice)
	return condition, strings.Join(sentences, " ")
}

// describeClusterSwitchRefusal explains why Parallax has not switched from the pinned cluster to
// the endpoint's cluster.
func describeClusterSwitchRefusal(e routing.Exclusion) string {
	switch e.ClusterSwitchRefusal.Reason {
	case routing.RefusalPrevious:
		return "That is the cluster that Parallax used before its last switch, and it is responding again. " +
			"Each cluster may have writes that the other lacks, and Parallax does not switch back automatically."
	case routing.RefusalRejected:
		return "Parallax will not switch to that cluster automatically, because it may lack the clients' writes: it " +
			"shows no sign of being recovered from the current one, or both have had a leader at the same time."
	default: // routing.RefusalWaiting
		return "Parallax will switch to that cluster once it has a leader, and no endpoint that may belong to the " +
			"current one has responded for 10 seconds, unless both clusters keep a leader."
	}
}

// describeCluster returns a phrase such as "cluster 2f46 (voters 1, 2 and 3;
// revision 7)".
func describeCluster(c routing.Cluster) string {
	var voters []string
	for _, id := range c.VoterIDs {
		voters = append(voters, cluster.FormatID(id))
	}

	list := "voters " + report.JoinWords(voters)
	switch len(voters) {
	case 0:
		list = "voters unknown"
	case 1:
		list = "only voter " + voters[0]
	}
	return fmt.Sprintf("cluster %s (%s; revision %d)", cluster.FormatID(c.ID), list, c.Revision)
}

// DescribeClusterSwitch returns the log message that explains why Parallax has switched to another
// cluster.
func DescribeClusterSwitch(change routing.ClusterSwitch) string {
	var reason string
	switch change.Reason {
	case routing.SwitchRecovered:
		reason = "the old cluster no longer responds, and the new one was restored from a snapshot or continues it"
	case routing.SwitchMoreWrites:
		reason = "the old cluster was empty, or was chosen before every endpoint had responded"
	case routing.SwitchAccepted:
		reason = "--accept-cluster allows it"
	}
	return fmt.Sprintf("Parallax has switched from %s to %s, because %s. "+
		"Restart any client that caches watch results.",
		describeCluster(change.From), describeCluster(change.To), reason)
}

// DescribeNoUsableEndpoint returns the readiness error message for an instance that can reach etcd,
// but has no endpoint to which it may route clients.
func DescribeNoUsableEndpoint(decision routing.Decision) string {
	text := "no endpoint can receive clients"
	if len(decision.Pin.AvoidedIDs) > 0 {
		text += "; a divergent member gets none, unless --drain-divergent=false is set"
	}

	// Several endpoints can belong to the same foreign cluster. Mention each token only once.
	var tokens []string
	for _, e := range decision.Exclusions {
		if token := e.ClusterSwitchRefusal.AcceptClusterToken; token != "" && !slices.Contains(tokens, token) {
			tokens = append(tokens, token)
			text += fmt.Sprintf("; %s belongs to another cluster, which --accept-cluster=%s would accept",
				e.Endpoint, token)
		}
	}
	return text + `; if the members have moved, update --endpoints; run "parallax status" for details`
}

// MovedNameNotices returns a warning for each endpoint whose host name has moved to another address.
func MovedNameNotices(moved []cluster.MovedName) (notices []report.Notice) {
	for _, m := range moved {
		notices = append(notices, report.Noticef(report.CodeNameMoved,
			"The host name of %s has moved to %s, but Parallax still uses the server at %s.",
			m.Endpoint, report.JoinWords(m.Resolved), m.Probed))
	}
	return notices
}
