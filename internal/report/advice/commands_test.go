package advice_test

// These tests run whole checks, because a command is put together from a report and from
// the flags of the check.

import (
	"cmp"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report/advice"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// A cluster has three members. The second has copied the data of the first, and the third
// has another value for key.
type cluster struct {
	key string
	// firstName is the name of the first member.
	firstName string
	isHealthy bool
	environ   []string
}

// printedCommands runs parallax, and returns the commands in its text output, one on each line.
func (c cluster) printedCommands(t *testing.T, subcommand string, args ...string) (commands string) {
	t.Helper()
	var stdout strings.Builder
	synctest.Test(t, func(t *testing.T) {
		fake := etcdtest.Start(t, 3, 1)
		var list []*pb.Member
		for i, name := range []string{cmp.Or(c.firstName, "m1"), "m2", "m3"} {
			list = append(list, &pb.Member{
				ID: uint64(i + 1), Name: name, ClientURLs: fake.URLs()[i : i+1],
				PeerURLs: []string{fmt.Sprint("http://h", i)},
			})
		}
		for i, m := range fake.Members {
			value := strconv.FormatBool(i < 2 || c.isHealthy)
			m.Update(etcdtest.ServeRecords(2, 0, etcdtest.KeyValueAt(c.key, value, 2)))
			m.Update(func(m *etcdtest.Member) {
				m.MemberListOverride = list
				m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: rpctypes.ErrGRPCAuthNotEnabled}
			})
		}
		fake.Members[1].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
		system := etcdclient.System{Dial: etcdtest.Dial, RootDir: t.TempDir(), Environ: c.environ}
		args = append([]string{subcommand, "--endpoints=" + strings.Join(fake.URLs(), ",")}, args...)
		command.RunOn(t.Context(), system, args, &stdout, t.Output())
	})
	_, steps, _ := strings.Cut(stdout.String(), "\nNext steps\n")
	commands = strings.Join(regexp.MustCompile(`(?m)^     .*$`).FindAllString(steps, -1), "\n")
	if commands == "" {
		t.Fatalf("no command was printed:\n%s", &stdout)
	}
	return commands
}

func TestCommands_ContainNoPassword(t *testing.T) {
	const password = "hunter2"
	passwordFile := testutil.WriteFile(t, "file", password)
	backup := etcdtest.TempSnapshot(t, "a.db", etcdtest.Database{Records: etcdtest.BaseRecords()})
	for name, tc := range map[string]struct{ flags, environ []string }{
		"in --user":        {flags: []string{"--user=admin:" + password}},
		"--password":       {flags: []string{"--user=admin", "--password=" + password}},
		"file":             {flags: []string{"--user=admin", "--password-file=" + passwordFile}},
		"in ETCDCTL_USER":  {environ: []string{"ETCDCTL_USER=admin:" + password}},
		"ETCDCTL_PASSWORD": {[]string{"--user=admin"}, []string{"ETCDCTL_PASSWORD=" + password}},
	} {
		t.Run(name, func(t *testing.T) {
			c := cluster{key: "/k", environ: tc.environ}
			got := c.printedCommands(t, "check", tc.flags...) +
				c.printedCommands(t, "check", append(tc.flags, "--read-keys")...) +
				c.printedCommands(t, "check-snapshot", append(tc.flags, "--restore-commands", backup)...)
			for _, want := range []string{"repair remove", "--user=root", "--save="} {
				if !strings.Contains(got, want) || strings.Contains(got, password) {
					t.Fatalf("want %q and no password in:\n%s", want, got)
				}
			}
		})
	}
}

// setDataDir is the line that must precede the commands of a restore if the data directory is unknown.
const setDataDir = "DATA_DIR='/etcd data'\n"

func TestCommands_PassHostileNamesUnchanged(t *testing.T) {
	expectArgs := func(t *testing.T, commands string, want ...string) {
		t.Helper()
		join := func(args []string) string { return "\x00" + strings.Join(args, "\x00") + "\x00" }
		hasArgs := func(call []string) bool { return strings.Contains(join(call), join(want)) }
		if calls := clitest.ShellCalls(t, setDataDir+commands); !slices.ContainsFunc(calls, hasArgs) {
			t.Errorf("no call has the arguments %q: %q", want, calls)
		}
	}
	for i, name := range []string{
		"a  b", "$(injected)`injected`$HOME", `it's "quoted" \`, "; injected | injected & #", "{a,b}", "~", "%s!é*",
		"--prefix", "a\ninjected\x1b[2J'",
	} {
		t.Run(strconv.Itoa(i), func(t *testing.T) {
			c := cluster{key: name, firstName: name}
			commands := c.printedCommands(t, "check")
			if !advice.IsPlain(name) && name < "m2" {
				expectArgs(t, commands, "--member=m3", "--keep=1,m2")
			}

			c.isHealthy = true
			dir := t.TempDir()
			t.Chdir(dir)
			path := filepath.Join(dir, name)
			etcdtest.WriteSnapshot(t, path, etcdtest.Database{Records: etcdtest.BaseRecords()})
			expectArgs(t, c.printedCommands(t, "check-snapshot", "--", name), "--restore-commands", "--", name)
			commands = c.printedCommands(t, "check-snapshot", "--restore-commands", "--", name)
			expectArgs(t, commands, "restore", path, "--name", name)
			expectArgs(t, commands, "/etcd data/member")

			f := newFixture("", restore, manual("k3s", ""))
			f.SnapshotCheck.Restore.Path = path
			expectArgs(t, f.steps()[2].Command, "--cluster-reset-restore-path="+path)
		})
	}
}
