package command

import (
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

func TestHostCommands_RequireMemberID(t *testing.T) {
	for _, args := range [][]string{nil, {"--id=cp1"}, {"--id=0"}} {
		cmd := newStopMemberCommand(etcdclient.System{RootDir: t.TempDir()}, io.Discard)
		if err := clitest.Execute(t.Context(), cmd, args...); clitest.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%q: got %v, want a usage error", args, err)
		}
	}
}

func TestInspectMember_HoldsEtcdAndReportsMatchingMembers(t *testing.T) {
	records, otherRecords := clitest.BaseRecords(), clitest.BaseRecords()
	otherRecords[4] = clitest.KeyValueAt("/k/4", "another value", 6)
	revision := records[len(records)-1].GetModRevision()
	endpoint := clitest.StartClusterWith(t,
		clitest.ServeRecords(revision, 0, otherRecords...), clitest.ServeRecords(revision, 0, records...))
	database, err := os.ReadFile(clitest.WriteSnapshot(t, "db", snapshottest.Contents{Records: records}))
	if err != nil {
		t.Fatal(err)
	}

	root := t.TempDir()
	for path, content := range map[string]string{
		"/bin/crictl": "#!/bin/sh\n",
		"/etc/kubernetes/manifests/etcd.yaml": "metadata: {labels: {component: etcd}}\n" +
			"spec: {containers: [{name: etcd, command: [etcd]}]}",
		"/var/lib/etcd/member.a1/snap/db":     string(database),
		"/var/lib/etcd/member.a1/wal/0-0.wal": "",
	} {
		err := errors.Join(os.MkdirAll(filepath.Dir(root+path), 0o700), os.WriteFile(root+path, []byte(content), 0o700))
		if err != nil {
			t.Fatal(err)
		}
	}
	t.Setenv("PATH", root+"/bin")

	var stdout strings.Builder
	cmd := newInspectMemberCommand(etcdclient.System{RootDir: root}, &stdout, io.Discard)
	err = clitest.Execute(t.Context(), cmd, "--id=a1", "--yes", "-o", "json", "--endpoints", endpoint)
	if clitest.ExitCode(err) != cli.ExitDivergent {
		t.Fatalf("got %v, want a divergence:\n%s", err, &stdout)
	}
	var r report.Report
	if err := json.Unmarshal([]byte(stdout.String()), &r); err != nil {
		t.Fatal(err)
	}
	if got := r.Snapshots[0].Comparison.MatchingMemberIDs; !slices.Equal(got, []string{"2"}) {
		t.Errorf("the database matches %v, want member 2", got)
	}
	if _, err := os.Stat(root + config.RepairDir + "/etcd.yaml"); err != nil {
		t.Errorf("etcd is not kept stopped: %v", err)
	}
}
