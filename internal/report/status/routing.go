package status

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
)

// This file produces all sentences about routing decisions, for the log and for
// the status report. They state what was observed and never guess at a cause: a
// member that lists only itself may have been wiped, or may hold the only copy
// of the data.

const watchCacheAdvice = "Restart any client that used this endpoint and caches watch results, such as kube-apiserver."

// RoutingNotices returns a warning for each endpoint that is out of rotation,
// and one if --endpoints is out of date. Without a proxy, only the endpoints of
// other clusters are reported, because those are not compared either.
func RoutingNotices(decision routing.Decision, isProxy bool) []report.Notice {
	var notices []report.Notice
	for _, e := range decision.Exclusions {
		if isProxy || e.Reason == routing.ReasonForeignCluster {
			notices = append(notices, ExcludedEndpointNotice(e, decision.ServedCluster))
		}
	}
	if isProxy && IsEndpointsFlagOutdated(decision) {
		notices = append(notices,
			report.Noticef(report.CodeEndpointsOutdated, "%s", SuggestEndpointsFlag(decision)))
	}
	return notices
}

// ExcludedEndpointNotice explains how Parallax treats an endpoint that is out
// of rotation, what it has observed there, and what the operator can do.
func ExcludedEndpointNotice(e routing.Exclusion, pinned routing.Cluster) report.Notice {
	action := "has used %s only as a last resort"
	switch {
	case e.Reason >= routing.ReasonLoop:
		action = "has refused to use %s"
	case e.DrainClients:
		action = "has been moving clients away from %s"
	}

	code := report.CodeEndpointExcluded
	if e.ClusterSwitchRefusal.Reason == routing.RefusalPrevious {
		code = report.CodePreviousClusterReappeared
	}
	condition, advice := describeExclusion(e, pinned)
	return report.Noticef(code, "Parallax %s since %s, because %s. %s",
		fmt.Sprintf(action, e.Endpoint), e.Since.UTC().Format(time.RFC3339), condition, advice)
}

// describeExclusion returns a clause that states why e is out of rotation, and
// complete sentences that say what happens next or what the operator can do.
func describeExclusion(e routing.Exclusion, pinned routing.Cluster) (condition, advice string) {
	s := e.Status
	member := "it"
	if s.MemberID != 0 {
		member = "member " + s.MemberID.String()
	}

	switch e.Reason {
	case routing.ReasonUnidentified:
		if s.StatusRejected {
			return "it rejects Parallax's Status requests", "Check the user and the certificates that Parallax uses."
		}
		return "it has not been identified as a member of the cluster", "It returns to rotation once it has."
	case routing.ReasonLagging:
		return fmt.Sprintf("%s is more than 10 seconds behind (it has applied raft index %d of %d)",
			member, s.AppliedIndex, pinned.CommitIndex), "It returns to rotation once it has caught up."
	case routing.ReasonDivergent:
		return member + " has diverged from the majority",
			`Run "parallax check" for the repair command. ` + watchCacheAdvice
	case routing.ReasonRestarted:
		return "Parallax's connection to it has closed", "It returns to rotation once it responds again."
	case routing.ReasonSlow:
		return member + " does not respond to Status requests in time", "Check the member's disk and CPU load."
	case routing.ReasonStalled:
		return member + " lets requests time out, although the other members respond",
			"This is expected during a defragmentation. Otherwise, check the member's disk and log."
	case routing.ReasonNotServing:
		return member + " reports NOT_SERVING in its gRPC health check",
			"This is expected during a defragmentation. Otherwise, check the member's log."
	case routing.ReasonUnreachable:
		return "it does not respond", "Check that etcd is running there and that the network path to it works."
	case routing.ReasonNoLeader:
		return member + " has no leader", "Check that it can reach a majority of its peers."
	case routing.ReasonLearner:
		return member + " is a learner", "It returns to rotation once it is a voting member."
	case routing.ReasonRemoved:
		return fmt.Sprintf("%s is not a voter of %s", member, describeCluster(pinned)),
			"If the member is no longer needed, update --endpoints."
	case routing.ReasonLoop:
		return "it points back to this Parallax instance", "Correct --endpoints."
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
		sentences = append(sentences, "The two have the same IDs but different raft logs.")
	}
	if e.ClusterSwitchRefusal.Reason != "" {
		sentences = append(sentences, describeClusterSwitchRefusal(e, pinned), fmt.Sprintf(
			"If that cluster has the data that clients should use, set --accept-cluster=%s; "+
				"clients then no longer see data that only the current cluster has.",
			e.ClusterSwitchRefusal.AcceptClusterToken))
	}
	sentences = append(sentences, `See "parallax runbook foreign-cluster".`, watchCacheAdvice)
	return condition, strings.Join(sentences, " ")
}

// describeClusterSwitchRefusal returns a sentence that says why the endpoint's
// cluster has not replaced the pinned one.
func describeClusterSwitchRefusal(e routing.Exclusion, pinned routing.Cluster) string {
	const refused = "Parallax will not switch to that cluster automatically, because "
	switch e.ClusterSwitchRefusal.Reason {
	case routing.RefusalPrevious:
		return "That is the cluster that Parallax used before its last switch, and it is responding again. " +
			"Each cluster may have writes that the other lacks, and Parallax does not switch back automatically."
	case routing.RefusalConcurrent:
		return refused + "both clusters have had a leader at the same time."
	case routing.RefusalUnrelated:
		if e.Status.ClusterID != pinned.ID {
			return refused + "it has another ID and shows no sign of a restore from a snapshot."
		}
		return refused + fmt.Sprintf("it was seen at revision %d, less than half of the current cluster's, "+
			"and shows no sign of a restore from a snapshot.", e.ClusterSwitchRefusal.RevisionWhenBlocked)
	case routing.RefusalNoLeader:
		return "That cluster has no leader, so Parallax cannot switch to it yet."
	default:
		return "Parallax will switch to that cluster once no endpoint that may belong to the current one has " +
			"responded for 10 seconds, unless both clusters keep a leader."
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

// DescribeClusterSwitch explains why another cluster has replaced the pinned
// one.
func DescribeClusterSwitch(change routing.ClusterSwitch) string {
	var reason string
	switch change.Reason {
	case routing.SwitchRestored:
		reason = "the old cluster no longer responds, and the new one was restored from a snapshot " +
			"(it reported a revision above its raft index)"
	case routing.SwitchContinued:
		reason = "the old cluster no longer responds, and the new one has the same ID and at least half of the revision"
	case routing.SwitchFromEmpty:
		reason = "the old cluster no longer responds, and was empty"
	case routing.SwitchMoreWrites:
		reason = "the old cluster was chosen before every endpoint had responded, and the new one has more writes"
	case routing.SwitchAccepted:
		reason = "--accept-cluster allows it"
	}
	return fmt.Sprintf("Parallax has switched from %s to %s, because %s. "+
		"Restart any client that caches watch results, such as kube-apiserver.",
		describeCluster(change.From), describeCluster(change.To), reason)
}

// IsEndpointsFlagOutdated reports whether the cluster that Parallax has chosen
// to serve responds, but only at addresses that are not in --endpoints.
func IsEndpointsFlagOutdated(decision routing.Decision) bool {
	for _, ep := range slices.Concat(decision.Priority...) {
		if slices.Contains(decision.SuggestedEndpointsFlag, ep) {
			return false
		}
	}
	return decision.SuggestedEndpointsFlag != nil
}

// SuggestEndpointsFlag says how to use the voters that are not in
// --endpoints. decision.SuggestedEndpointsFlag must not be empty.
func SuggestEndpointsFlag(decision routing.Decision) string {
	var urls []string
	for _, ep := range decision.SuggestedEndpointsFlag {
		urls = append(urls, ep.String())
	}
	return fmt.Sprintf("Voters of %s respond at addresses that are not in --endpoints. "+
		"To send clients to them, restart Parallax with --endpoints=%s",
		describeCluster(decision.ServedCluster), strings.Join(urls, ","))
}

// DescribeNoUsableEndpoint returns the text of the readiness failure for an
// instance that reaches etcd, but not at an endpoint that can receive clients.
func DescribeNoUsableEndpoint(decision routing.Decision) string {
	text := "no endpoint can receive clients"
	var tokens []string
	for _, e := range decision.Exclusions {
		if token := e.ClusterSwitchRefusal.AcceptClusterToken; token != "" && !slices.Contains(tokens, token) {
			tokens = append(tokens, token)
			text += fmt.Sprintf("; %s belongs to another cluster, which --accept-cluster=%s would accept",
				e.Endpoint, token)
		}
	}
	return text + `; run "parallax status" for details`
}

// ClusterIdentityIgnoredNotice returns the warning that the file at path, which
// records the identity of the cluster that Parallax served before it restarted,
// was ignored because loading it failed with err.
func ClusterIdentityIgnoredNotice(path string, err error) report.Notice {
	return report.Noticef(report.CodeClusterFileIgnored,
		"Parallax could not load %s at startup (%v), so it chose a cluster from the endpoints alone. "+
			"Check that it uses the cluster that you expect, and check the disk.", path, err)
}
