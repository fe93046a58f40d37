package diagnose

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

// Both check and diagnose must report a wrong password as a login failure, and
// diagnose must not refer the operator to the members' logs for it.
func TestDiagnose_ReportsWrongPasswordAsLoginFailure(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	c := clitest.StartCluster(t)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: rpctypes.ErrGRPCAuthFailed,
				pb.KV_Range_FullMethodName: rpctypes.ErrGRPCUserEmpty}
		})
	}
	args := []string{"--endpoints", c.URLs()[0], "--user", "root", "--password-file",
		clitest.WriteFile(t, "password", "wrong\n")}
	code, out := clitest.Run(t, CheckCommand, append(args, "--rate", "0")...)
	if code != 3 || strings.Count(out, ": authentication as user root failed: ") != 3 ||
		!strings.Contains(out, "0 of 3 voting members") {
		t.Errorf("exit %d\n%s", code, out)
	}
	out, err := runDiagnose(t, append(args, "--duration", "1s")...)
	if clitest.ExitCode(err) != 3 || !strings.Contains(out, ": authentication as user root failed: ") ||
		strings.Contains(out, "check its etcd log") {
		t.Errorf("%v\n%s", err, out)
	}
}

// If a member advertises no usable client URL, the report must explain why.
func TestDiagnose_ReportsUnusableAdvertisedURL(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	c := clitest.StartCluster(t)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.MemberListOverride = []*pb.Member{
				{ID: 1, ClientURLs: []string{c.Members[0].URL}}, {ID: 2, ClientURLs: []string{c.Members[1].URL}},
				{ID: 3, ClientURLs: []string{"unix:///run/etcd"}},
			}
		})
	}
	const want = "unix:///run/etcd: the member's advertised client URL is invalid: expected http://HOST:PORT"
	if out, err := runDiagnose(t, "--endpoints", c.URLs()[0], "--duration", "1s"); clitest.ExitCode(err) != 3 ||
		!strings.Contains(out, want) {
		t.Errorf("diagnose: %v\n%s", err, out)
	}
}

// After a member has been removed, only the --endpoints flag shows that the
// cluster had a third member. The result must then be inconclusive.
func TestDiagnose_ReportsEndpointOfRemovedMember(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	c := clitest.StartCluster(t)
	memberList := []*pb.Member{{ID: 1, Name: "A", ClientURLs: c.URLs()[:1]},
		{ID: 2, Name: "B", ClientURLs: c.URLs()[1:2]}}
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.MemberListOverride = memberList })
	}
	c.Members[2].Stop()
	const want = "; this endpoint is not in the member list, so its member may have been removed or may not have " +
		"rejoined yet"
	args := []string{"--endpoints", strings.Join(c.URLs(), ","), "--wait", "3s"}
	if code, out := clitest.Run(t, CheckCommand, args...); code != 3 || !strings.Contains(out, want) {
		t.Errorf("check: exit %d\n%s", code, out)
	}
	if out, err := runDiagnose(t, append(args, "--duration", "1s")...); clitest.ExitCode(err) != 3 ||
		!strings.Contains(out, want) {
		t.Errorf("diagnose: %v\n%s", err, out)
	}
	if code, out := clitest.Run(t, CheckCommand, "--endpoints", c.URLs()[0]); code != 0 {
		t.Errorf("check without the removed endpoint: exit %d\n%s", code, out)
	}
}

// A redacted Secret must have the same placeholder in the output of check, of
// check with a snapshot file, and of diagnose. Member A has skipped the entry
// that created the first of two Secrets, so on A the second Secret has the
// revision of the first.
func TestDiagnose_RedactsSecretNamesLikeCheck(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	const lostKey, nextKey = "/registry/secrets/shop/lost", "/registry/secrets/shop/next"
	correctRecords := clitest.BaseRecords(clitest.KeyValueAt(lostKey, "v", 12), clitest.KeyValueAt(nextKey, "v", 13))
	divergentRecords := clitest.BaseRecords(clitest.KeyValueAt(nextKey, "v", 12))
	endpoint := clitest.StartClusterWith(t,
		clitest.ServeRecords(13, 0, divergentRecords...),
		clitest.ServeRecords(13, 0, correctRecords...),
		clitest.ServeRecords(13, 0, correctRecords...))
	file := clitest.WriteSnapshot(t, "a.db", snapshottest.Contents{Records: divergentRecords})
	for source, getOutput := range map[string]func() string{
		"check": func() string {
			_, out := clitest.Run(t, CheckCommand, "--endpoints", endpoint, "--verbose")
			return out
		},
		"check with a snapshot file": func() string {
			_, out := clitest.Run(t, CheckSnapshotCommand, "--endpoints", endpoint, file, "--verbose")
			return out
		},
		"diagnose": func() string {
			out, _ := runDiagnoseUntilConclusive(t, "--endpoints", endpoint, "--verbose")
			return out
		},
	} {
		out := getOutput()
		for _, revision := range []string{"12", "13"} {
			if !strings.Contains(out, "/registry/secrets/shop/<redacted, created at revision "+revision+">") {
				t.Errorf("%s has no placeholder for the Secret created at revision %s:\n%s", source, revision, out)
			}
		}
	}
}
