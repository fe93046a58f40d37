package status

import (
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

func TestBuild_BlamesNoMemberForFailedLogin(t *testing.T) {
	f := newFixture()
	f.LoginFailure = cluster.LoginError("wrong password")
	f.Detector.Scan.Missed = map[quorum.MemberID]compare.Reason{1: compare.Timeout.Reason()}
	if got := f.complete(t).InconclusiveReasons; len(got) != 1 || got[0].Code != report.CodeLoginFailed {
		t.Errorf("got the reasons %v, want only the failed login", got)
	}
}
