package repairtext

import (
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/repair"
)

// A statefulSetPod identifies a Pod of a StatefulSet. Its fields have been
// validated, and need no quoting in a command line.
type statefulSetPod struct {
	name, statefulSet string
	// namespace is empty if it is unknown.
	namespace string
}

const dnsLabel = `[a-z0-9](?:[-a-z0-9]{0,61}[a-z0-9])?`

var (
	dnsLabelPattern = regexp.MustCompile(`^` + dnsLabel + `$`)
	podNamePattern  = regexp.MustCompile(`^(` + dnsLabel + `)-(?:0|[1-9][0-9]*)$`)

	// commonDomains lists DNS labels that are more likely to end the name of an
	// ordinary host, as in etcd-1.etcd.internal, than to be a Kubernetes
	// namespace.
	commonDomains = []string{"com", "corp", "home", "internal", "io", "lan", "local", "localdomain", "net", "org"}
)

// IsStatefulSet reports whether members appear to be the Pods of a StatefulSet.
// Members without a name have never started, and are ignored.
func IsStatefulSet(members []repair.Member) bool {
	numNamed := 0
	for _, m := range members {
		if m.Name == "" {
			continue
		}
		if _, ok := detectPod(m.PeerURL, m.Name); !ok {
			return false
		}
		numNamed++
	}
	return numNamed > 0
}

// detectPod returns the StatefulSet Pod that peerURL refers to, and whether it
// refers to one. Such a URL has the host POD.SERVICE.NAMESPACE.svc.DOMAIN,
// where the last one, two or three parts can be omitted because the cluster's
// DNS resolver supplies them. A name without "svc" could belong to any host, so
// in that case the member must also be named after the Pod, and the Service
// after the StatefulSet.
func detectPod(peerURL, memberName string) (statefulSetPod, bool) {
	labels := strings.Split(strings.TrimSuffix(hostname(peerURL), "."), ".")
	p, ok := parsePodName(labels[0])
	if !ok || len(labels) < 2 {
		return statefulSetPod{}, false
	}
	if slices.ContainsFunc(labels, func(label string) bool { return !dnsLabelPattern.MatchString(label) }) {
		return statefulSetPod{}, false
	}
	if len(labels) > 2 {
		p.namespace = labels[2]
	}

	if len(labels) > 3 {
		ok = labels[3] == "svc"
	} else {
		ok = memberName == p.name && strings.Contains(labels[1], p.statefulSet) &&
			!slices.Contains(commonDomains, p.namespace)
	}
	if !ok {
		return statefulSetPod{}, false
	}
	return p, true
}

// findPod returns the Pod of m, which is known to run in a StatefulSet. If the
// operator selected that platform although [detectPod] does not recognize m,
// the Pod's name is taken from the member's name or host, and the namespace is
// unknown.
func findPod(m repair.Member) (statefulSetPod, bool) {
	if p, ok := detectPod(m.PeerURL, m.Name); ok {
		return p, true
	}
	if p, ok := parsePodName(m.Name); ok {
		return p, true
	}
	firstLabel, _, _ := strings.Cut(hostname(m.PeerURL), ".")
	return parsePodName(firstLabel)
}

// parsePodName parses a name of the form STATEFULSET-ORDINAL.
func parsePodName(name string) (statefulSetPod, bool) {
	match := podNamePattern.FindStringSubmatch(name)
	if match == nil {
		return statefulSetPod{}, false
	}
	return statefulSetPod{name: name, statefulSet: match[1]}, true
}

// expandPlaceholders replaces the placeholders in text: {kubectl} by a kubectl
// command for the Pod's namespace, {pod} by the name of the Pod, and {set} by
// the name of its StatefulSet.
func (p statefulSetPod) expandPlaceholders(text string) string {
	namespace := p.namespace
	if namespace == "" {
		// The shell refuses to run the command if the variable is not set. The
		// default namespace might contain a different etcd with the same name.
		namespace = "${NAMESPACE:?}"
	}
	replacer := strings.NewReplacer("{kubectl}", "kubectl -n "+namespace, "{pod}", p.name, "{set}", p.statefulSet)
	return replacer.Replace(text)
}
