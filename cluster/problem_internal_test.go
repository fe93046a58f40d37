package cluster

import (
	"crypto/tls"
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A member that recovers from a hang first accepts connections again, and only
// then responds. That intermediate state must not cause a second warning.
func TestProblemLog_LogsAnOutageOnce(t *testing.T) {
	var log testutil.LogBuffer
	problems := newProblemLog(log.Logger())
	member := &Member{ID: 0x1a, Name: "m2"}
	for i, cause := range []Cause{CauseConnectionRefused, CauseTimeout, ""} {
		problems.record("url", member, Problem{Cause: cause, URL: "url", Message: []string{"down", "slow", ""}[i]})
	}
	assert.Equal(t, 1, log.Count("level=WARN"), "warnings in:\n%s", log.String())
	assert.Equal(t, 1, log.Count("level=INFO"), "recoveries in:\n%s", log.String())
	assert.Equal(t, 2, log.Count("member=m2 member_id=1a"), "lines that name the member in:\n%s", log.String())
}

// The certificate verifier of macOS returns errors like this one.
func TestClassifyConnectError_RecognizesUntypedVerificationError(t *testing.T) {
	var err error = &tls.CertificateVerificationError{Err: errors.New("x509: certificate is not standards compliant")}
	problem := (&prober{cfg: &Config{}}).classifyConnectError(err, errors.New("unavailable"))
	assert.Equal(t, CauseUntrustedCertificate, problem.Cause, problem.Message)
}
