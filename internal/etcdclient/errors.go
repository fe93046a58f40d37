package etcdclient

import (
	"errors"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// A handshakeError is a discovery failure in which at least one server responded, but a certificate
// was rejected or the URL had the wrong scheme or port. The distinction keeps commands from
// advising the operator as if the cluster were down.
type handshakeError struct{ error }

// An addressError is a discovery failure in which the problem of every endpoint has a remedy, as a
// host name that cannot be resolved does. Such a failure is no sign of a lost quorum.
type addressError struct{ error }

// discoveryError returns an error that explains, for each endpoint, why it did
// not provide the member list.
func (c *Cluster) discoveryError() error {
	var reasons []string
	hasServer, allHaveRemedy := false, true
	for _, e := range c.Endpoints() {
		problem := c.EndpointProblem(e)
		if problem.Cause == "" {
			problem = cluster.Problem{URL: e.String(), Message: "the endpoint did not return the member list"}
		}
		reasons = append(reasons, DescribeProblem(problem))
		hasServer = hasServer || problem.IsHandshakeFailure()
		allHaveRemedy = allHaveRemedy && problem.Remedy != ""
	}

	// A server is running, so the hints below about a missing or stopped etcd would mislead.
	if hasServer {
		if flags := c.unusedLocalCertificates(); flags != "" {
			reasons = append(reasons, "if the endpoints belong to the cluster of this host's etcd, add"+flags)
		}
		return handshakeError{errors.New(strings.Join(reasons, "\n  "))}
	}

	if c.detectionErr != nil {
		reasons = append(reasons, c.detectionErr.Error())
	}

	if c.IsDetected() {
		reasons = append(reasons,
			"if this host's member is down, add"+c.DetectedFlags("URL")+" with the client URL of another")
	}

	err := errors.New(strings.Join(reasons, "\n  "))
	if allHaveRemedy {
		return addressError{err}
	}
	return err
}

// unusedLocalCertificates returns the flags for the TLS files of this host's etcd if the command has
// no TLS files, which typically happens because --endpoints has turned detection off. It returns ""
// otherwise.
func (t *Target) unusedLocalCertificates() string {
	if certificateFlags(&t.settings) != "" {
		return ""
	}
	local := config.Default()
	isSet := func(string) bool { return false }
	if _, err := config.ApplyDetectedEtcd(t.RootDir, local.ConnectionFlags(), isSet); err != nil {
		return ""
	}
	return certificateFlags(local)
}

// DescribeProblem returns one sentence about a connection problem, which starts with its URL.
func DescribeProblem(problem cluster.Problem) string {
	// Escape the text here, before it is joined into a multi-line error whose newlines have to
	// survive. TrimPrefix removes the separator if the problem has no URL.
	return escape.Text(strings.TrimPrefix(problem.URL+": "+problem.String(), ": "))
}

// FailureRemedy returns the [report.Notice.Remedy] for an error from [Target.Connect], or "" if
// [FailureCode] determines what to do.
func FailureRemedy(err error) string {
	if errors.Is(err, errCopiedHost) {
		return report.CopiedHostRemedy
	}
	if _, ok := errors.AsType[addressError](err); ok {
		return "Make sure that --endpoints has the members' client URLs, and that etcd is running there."
	}
	return ""
}

// FailureCode returns the report code for a non-nil error from [Target.Connect]. It distinguishes a
// rejected login and a failed handshake from all other failures to connect.
func FailureCode(err error) report.NoticeCode {
	if _, ok := errors.AsType[cluster.LoginError](err); ok {
		return report.CodeLoginFailed
	}
	if _, ok := errors.AsType[handshakeError](err); ok {
		return report.CodeHandshakeFailed
	}
	return report.CodeConnectionFailed
}
