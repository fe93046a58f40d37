package repair

import (
	"cmp"
	"errors"
	"flag"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

const manifest = "/etc/kubernetes/manifests/etcd.yaml"

// host is a machine with the data of a member, and what stands in for systemd and the kubelet: they only write down
// what they are told.
type host struct {
	*testing.T
	root string
	Environment
}

// pods answers as crictl does, and counts the questions about etcd's Pod. What follows says what becomes of them.
const pods = `#!/bin/sh
case "$*" in "pods -q") exit 0;;
 "pods -q --state ready --namespace kube-system --label component=etcd") ;; *) echo "crictl $*?" >&2; exit 2;; esac
echo >>$0.asked
case $(wc -l <$0.asked) in
`

func newHost(t *testing.T, static bool, id ID) *host {
	t.Helper()
	h := &host{T: t, root: t.TempDir()}
	h.Environment = Environment{DataDir: h.root + "/var/lib/etcd", RootDir: h.root, StaticPod: static}
	h.Quote = func(word string) string { return word }
	h.CheckCommand = func(name string, _ []string, rest string) string { return "parallax " + name + " " + rest }
	h.EtcdctlCommand = func(_ []string, rest string) string { return "etcdctl " + rest }
	h.write("told", "")
	h.write("bin/systemctl", `#!/bin/sh
echo "$@" >>`+h.root+`/told
case "$*" in "show -p ControlGroup etcd") echo ControlGroup=$(cat `+h.root+
		`/unit 2>/dev/null);;
 show*) echo '{ path=/usr/bin/etcd ; argv[]=/usr/bin/etcd --name $NAME `+
		`--feature-gates=InitialCorruptCheck=true --initial-cluster-state=new ; `+
		`ignore_errors=no ; start_time=[n/a] }';; esac
`)
	if static {
		h.write("bin/crictl", pods+"esac\n") // no Pod is left
		h.write(manifest, "spec:\n  - command:\n    - etcd\n    - --initial-cluster=n1=https://10.0.0.1:2380\n    - "+
			"--name=n1\n    - --feature-gates=InitialCorruptCheck=true\n"+
			"    readinessProbe:\n        path: /readyz\n    startupProbe:\n        path: /readyz\n")
	}
	h.member(id)
	return h
}

func (h *host) write(name, text string) {
	h.Helper()
	path := filepath.Join(h.root, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		h.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o755); err != nil {
		h.Fatal(err)
	}
}

// member has data there.
func (h *host) member(id ID) {
	h.Helper()
	crc, metadata := "\x0e\x00\x00\x00\x00\x00\x00\x82\x08\x04\x10\x00\x00\x00",
		"\x16\x00\x00\x00\x00\x00\x00\x82\x08\x01\x10\x07\x1a\x0c"
	h.write("var/lib/etcd/member/wal/0000000000000000-0000000000000000.wal",
		crc+metadata+unhex(written(id))+"\x07\x00\x00")
	h.write("var/lib/etcd/member/snap/db", id.String())
}

func unhex(text string) string {
	out, _ := exec.Command("bash", "-c", `printf "$(echo $0 | sed 's/../\\x&/g')"`, text).Output()
	return string(out)
}

// paste a command as it stands.
func (h *host) paste(command string) (said string, done bool) {
	h.Helper()
	return h.run(command, "bash", "-c", command)
}

// run a shell that has the machine's programs.
func (h *host) run(command string, words ...string) (said string, done bool) {
	h.Helper()
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Stdin = strings.NewReader(command + "\n")
	cmd.Env = append(os.Environ(), "PATH="+h.root+"/bin:"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	h.Logf("$ %s\n%s%v", command, out, err)
	return string(out), err == nil
}

// files that the machine has.
func (h *host) files() string {
	h.Helper()
	var all []string
	for _, pattern := range []string{"var/lib/etcd/*", "etc/kubernetes/*.yaml", "etc/kubernetes/manifests/*"} {
		found, err := filepath.Glob(filepath.Join(h.root, pattern))
		if err != nil {
			h.Fatal(err)
		}
		for _, path := range found {
			all = append(all, strings.TrimPrefix(strings.TrimPrefix(path, h.root), "/var/lib/etcd/"))
		}
	}
	return strings.Join(all, " ")
}

func (h *host) has(files string) {
	h.Helper()
	if got := h.files(); got != files {
		h.Errorf("it has %s, not %s", got, files)
	}
}

func (h *host) read(name string) string {
	h.Helper()
	text, err := os.ReadFile(filepath.Join(h.root, name))
	if err != nil {
		h.Error(err)
	}
	return string(text)
}

// Whoever pastes a line again, late or elsewhere changes nothing.
func TestCommandsOnTheWrongMachine(t *testing.T) {
	const id, other = 0x21ce5b35182b011e, 0xa0a0a0a0a0a0a0a
	facts := ClusterState{Members: []Member{{ID: id, Name: "e1", PeerURL: "https://10.0.0.1:2380"}}}
	facts.Progress.KnownMembers = []Member{facts.Members[0], {ID: other, Name: "e2", PeerURL: "https://10.0.0.2:2380"}}
	for _, static := range []bool{false, true} {
		for _, kind := range []Action{ActionInspectDataDir, ActionStop, ActionStart} {
			h := newHost(t, static, other)
			before := h.files()
			for _, unchecked := range []bool{false, true} {
				said, done := h.paste(facts.StepCommand(Step{Action: kind, Member: id, SkipCorruptCheck: unchecked},
					h.Environment))
				if done || !strings.Contains(said, "NOT DONE: member 21ce5b35182b011e is not in") {
					t.Error("it is not refused")
				}
			}
			h.has(before)
		}
		h := newHost(t, static, other)
		before := h.files()
		if _, done := h.paste(facts.StepCommand(Step{Action: ActionStartLearner, Member: id,
			PeerURL: "https://10.0.0.1:2380"},
			h.Environment)); done {
			t.Error("it is not refused")
		}
		h.has(before)
		h.paste(facts.StepCommand(Step{Action: ActionStop, Member: other}, h.Environment))
		before = h.files()
		if _, done := h.paste(facts.StepCommand(Step{Action: ActionStartLearner, Member: id,
			PeerURL: "https://10.0.0.1:2380"},
			h.Environment)); done {
			t.Error("it is not refused")
		}
		h.has(before)
	}
}

func TestDataIsSetAside(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for _, static := range []bool{false, true} {
		h := newHost(t, static, id)
		after := "member.21ce5b35182b011e"
		if static {
			after += " /etc/kubernetes/etcd.yaml"
		}
		stop := (&ClusterState{}).StepCommand(Step{Action: ActionStop, Member: id}, h.Environment)
		if said, done := h.paste(stop); !done || !strings.Contains(said, "DONE: ") {
			t.Errorf("it is not done, or nobody says so: %s", said)
		}
		h.has(after)
		if said, done := h.paste(stop); done || !strings.Contains(said, "It was set aside here: ") {
			t.Errorf("it is done again, or nobody says that it was: %s", said)
		}
		h.has(after)
		h.member(id) // it was wiped, began anew under the same id, and clients write there
		if _, done := h.paste(stop); !done {
			t.Error("it still runs")
		}
		h.has(strings.Replace(after, "011e", "011e member.21ce5b35182b011e+", 1))
		if h.read("var/lib/etcd/member.21ce5b35182b011e/snap/db") != ID(id).String() {
			t.Error("the data is another one")
		}
	}
}

// A member starts with its own data, of which there is a copy then. One that was set aside can come back for its vote.
func TestAMemberStartsWithItsData(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for _, static := range []bool{false, true} {
		h := newHost(t, static, id)
		f := &ClusterState{}
		h.paste(f.StepCommand(Step{Action: ActionStop, Member: id}, h.Environment))
		if _, done := h.paste(f.StepCommand(Step{Action: ActionStart, Member: id}, h.Environment)); done {
			t.Error("data that was set aside comes back without need")
		}
		back := f.StepCommand(Step{Action: ActionStart, Member: id, SkipCorruptCheck: true}, h.Environment)
		for range 2 {
			if _, done := h.paste(back); !done {
				t.Error("it does not start")
			}
		}
		if static {
			h.has("copy.21ce5b35182b011e.1 member /etc/kubernetes/manifests/etcd.yaml")
			if !strings.Contains(h.read(manifest), "InitialCorruptCheck=false") {
				t.Error("etcd would not start beside a member that differs")
			}
			continue
		}
		h.has("copy.21ce5b35182b011e.1 member")
		if text := h.read(dropIn + "/parallax.conf"); !strings.Contains(text,
			"\nExecStart=/usr/bin/etcd --name $NAME --feature-gates=InitialCorruptCheck=false ") {
			t.Errorf("etcd would not start beside a member that differs: %s", text)
		}
		if told := h.read("told"); !strings.HasSuffix(told, "start --no-block etcd\n") {
			t.Error(told)
		}
	}
}

// Writes pause until it starts, and that waits for no copy then.
func TestDataIsCopiedBeforeWritesPause(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h, f := newHost(t, false, id), &ClusterState{}
	if _, done := h.paste(f.StepCommand(Step{Action: ActionBackUpDataDir, Member: id}, h.Environment)); !done {
		t.Error("it is not copied")
	}
	h.has("copy.21ce5b35182b011e.1 member")
	h.write("bin/cp", "#!/bin/sh\nexit 1\n")
	if _, done := h.paste(f.StepCommand(Step{Action: ActionStart, Member: id}, h.Environment)); !done {
		t.Error("it is copied again")
	}
}

func TestAMemberJoinsWithoutData(t *testing.T) {
	const old, id = 0x21ce5b35182b011e, 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = []Member{{ID: old, Name: "n1", PeerURL: "https://10.0.0.1:2380"}, f.Members[0]}
	const cluster = "--initial-cluster=n2=https://10.0.0.2:2380,n1=https://10.0.0.1:2380"
	for _, static := range []bool{false, true} {
		h := newHost(t, static, old)
		join := f.StepCommand(Step{Action: ActionStartLearner, Member: id, Name: "n1",
			PeerURL: "https://10.0.0.1:2380"}, h.Environment)
		if _, done := h.paste(join); !done {
			t.Error("it is not done")
		}
		if static {
			h.has("member.21ce5b35182b011e /etc/kubernetes/manifests/etcd.yaml")
			if text := h.read(manifest); !strings.Contains(text,
				"    - "+cluster+"\n    - --initial-cluster-state=existing\n    - --name=n1\n") {
				t.Error(text)
			} else if !strings.Contains(text,
				"readinessProbe:\n        path: /readyz\n    startupProbe:\n        path: /livez\n") {
				t.Errorf("the kubelet would end a learner:\n%s", text)
			}
		} else {
			h.has("member.21ce5b35182b011e")
			if text := h.read(dropIn + "/parallax.conf"); !strings.Contains(text,
				"\nExecStart=/usr/bin/etcd --name $NAME --feature-gates=InitialCorruptCheck=true "+
					"--initial-cluster-state=new --initial-cluster-state=existing "+cluster+"\n") {
				t.Error(text)
			}
		}
		h.member(id) // etcd has started
		if h.paste(join); !strings.HasPrefix(h.files(), "member member.21ce5b35182b011e") {
			t.Error(h.files())
		}
		h.paste(f.StepCommand(Step{Action: ActionStop, Member: id}, h.Environment))
		if said, done := h.paste(join); done || !strings.Contains(said, "cannot begin anew") {
			t.Error("a member that had a vote forgets what it had promised")
		}
	}
}

// A member that was added before the first look, and never started, has told no name.
func TestAMemberJoinsWithoutAName(t *testing.T) {
	const id = 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = f.Members
	const cluster = "--initial-cluster=n2=https://10.0.0.2:2380,8211f1d0f64f3269=https://10.0.0.1:2380"
	for _, static := range []bool{false, true} {
		h := newHost(t, static, 7)
		if err := os.RemoveAll(h.DataDir + "/member"); err != nil {
			t.Fatal(err)
		}
		join := f.StepCommand(Step{Action: ActionStartLearner, Member: id, PeerURL: "https://10.0.0.1:2380"},
			h.Environment)
		if _, done := h.paste(join); !done {
			t.Error("it is not done")
		}
		file, want := dropIn+"/parallax.conf", cluster+" --name=8211f1d0f64f3269\n"
		if static {
			file, want = manifest, cluster+"\n    - --initial-cluster-state=existing\n    - --name=8211f1d0f64f3269\n"
		}
		if text := h.read(file); !strings.Contains(text, want) {
			t.Error(text)
		}
	}
	add := f.StepCommand(Step{Action: ActionAddLearner, PeerURL: "https://10.0.0.1:2380"},
		newHost(t, false, 7).Environment)
	if !strings.Contains(add, "member add new --learner") {
		t.Error(add)
	}
}

// A runtime that does not answer does not say that etcd has ended.
func TestEtcdHasEndedOnlyIfTheRuntimeSaysSo(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, true, id)
	stop := (&ClusterState{}).StepCommand(Step{Action: ActionStop, Member: id}, h.Environment)
	h.write("bin/crictl", "#!/bin/sh\nexit 1\n")
	before := h.files()
	if said, done := h.paste(stop); done || !strings.Contains(said, "NOT DONE: crictl does not answer") {
		t.Error("it is not refused")
	}
	h.has(before)
	h.write("bin/crictl", pods+"1) exit 1;; 2) ls "+h.root+"/var/lib/etcd >"+h.root+"/then;; esac\n")
	if _, done := h.paste(stop); !done {
		t.Error("it is not done")
	}
	if then := h.read("then"); then != "member\n" {
		t.Errorf("before the runtime said that etcd has ended, there was %q", then)
	}
}

// Half a copy would fill the disk of a member that is to start.
func TestAMemberWithoutRoomForACopy(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, false, id)
	h.write("bin/df", "#!/bin/sh\necho Avail; echo 1\n")
	start, before := (&ClusterState{}).StepCommand(Step{Action: ActionStart, Member: id}, h.Environment), h.files()
	said, done := h.paste(start)
	if done || !strings.Contains(said, "no room for a copy") {
		t.Error("it is not refused")
	}
	h.has(before)
	_, advice, _ := strings.Cut(said, "then: ")
	if h.paste(advice); !strings.HasPrefix(h.files(), "copy.") {
		t.Errorf("what it says does not help: %s", h.files())
	}
	if _, done := h.paste(start); !done {
		t.Error("it does not start after that")
	}
}

var testZsh = flag.Bool("zsh", false, "also run the printed commands in zsh")

// shells returns the command lines of the interactive shells in which the
// printed commands are tested. zsh is opt-in, because make test has to pass
// without installing it; see make test-zsh.
func shells(t *testing.T) (all [][]string) {
	t.Helper()
	commands := [][]string{{"bash", "--norc", "-i"}, {"dash", "-i"}}
	if *testZsh {
		commands = append(commands, []string{"zsh", "-f", "-i", "-s"})
	}
	for _, words := range commands {
		testkit.RequireProgram(t, words[0])
		all = append(all, append([]string{"setsid"}, words...)) // without a terminal
	}
	return all
}

// They do the same whichever shell it is.
func TestCommandsInEachShell(t *testing.T) {
	const old, id = 0x21ce5b35182b011e, 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = []Member{{ID: old, Name: "n1", PeerURL: "https://10.0.0.1:2380"}, f.Members[0]}
	for _, shell := range shells(t) {
		for _, static := range []bool{false, true} {
			h := newHost(t, static, old)
			for _, s := range []Step{
				{Action: ActionStop, Member: old}, {Action: ActionStart, Member: old, SkipCorruptCheck: true},
				{Action: ActionStartLearner, Member: id, Name: "n1", PeerURL: "https://10.0.0.1:2380"},
			} {
				h.Log(h.run(f.StepCommand(s, h.Environment), shell...))
			}
			if got := h.files(); !strings.HasPrefix(got, "copy.21ce5b35182b011e.1 member.21ce5b35182b011e") {
				t.Errorf("%s leaves %s", shell[1], got)
			}
			file := dropIn + "/parallax.conf"
			if static {
				file = manifest
			}
			if !strings.Contains(h.read(file), "--initial-cluster=n2=https://10.0.0.2:2380,n1=https://10.0.0.1:2380") {
				t.Errorf("%s writes %s", shell[1], h.read(file))
			}
		}
	}
}

// A comparison that did not take place says nothing, whatever ran before, and whichever shell it is.
func TestNobodyVotesWithoutAComparison(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for _, shell := range shells(t) {
		for status, told := range map[string]string{
			"0": "member promote 21ce5b35182b011e\n", "1": "member list\n", "2": "", "127": "",
		} {
			h := newHost(t, false, id)
			h.write("bin/parallax", "#!/bin/sh\nexit "+status)
			h.write("bin/etcdctl", "#!/bin/sh\necho \"$@\" >>"+h.root+"/told\n") // it lists nobody
			vote := (&ClusterState{}).StepCommand(Step{Action: ActionPromoteLearner, Member: id}, h.Environment)
			h.run("true\n"+vote, shell...)
			if got := h.read("told"); got != told {
				t.Errorf("%s: the comparison ends with %s, and then it does %q", shell[1], status, got)
			}
			if status != "0" {
				continue
			}
			h.write("told", "")
			lines := strings.Split(vote, "\n")
			for n := range len(lines) - 1 { // and then Ctrl-D
				h.run("true\n"+strings.Join(lines[:n], "\n"), shell...)
			}
			if got := h.read("told"); got != "" {
				t.Errorf("%s: a part of it does %q", shell[1], got)
			}
		}
	}
}

// Who may be the last witness stays off, also when the machine boots. One that runs is no witness.
func TestAWitnessStaysOff(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for _, static := range []bool{false, true} {
		h := newHost(t, static, id)
		ask, before := (&ClusterState{}).StepCommand(Step{Action: ActionInspectDataDir, Member: id},
			h.Environment), h.files()
		if said, done := h.paste(ask); done || !strings.Contains(said, "parallax is not in the PATH") {
			t.Errorf("nobody could ask it: %s", said)
		}
		h.has(before)
		h.write("bin/parallax", "#!/bin/sh\necho \"$@\" >"+h.root+"/asked\n")
		h.write("bin/flock", "#!/bin/sh\nexit 1\n")
		if said, done := h.paste(ask); done || !strings.Contains(said, "etcd runs here") || h.read("told") != "" {
			t.Error("a member that runs is stopped")
		}
		h.has(before)
		if err := os.Remove(h.root + "/bin/flock"); err != nil {
			t.Fatal(err)
		}
		if _, done := h.paste(ask); !done || h.read("asked") != "check-snapshot "+h.DataDir+"/member/snap/db\n" {
			t.Error("it is not asked")
		}
		if static {
			h.has("member /etc/kubernetes/etcd.yaml")
		} else if !strings.Contains(h.read("told"), "disable --now etcd\n") {
			t.Error("etcd starts when the machine does")
		}
		if _, done := h.paste((&ClusterState{}).StepCommand(Step{Action: ActionStart, Member: id},
			h.Environment)); !done {
			t.Error("it does not start after that")
		}
	}
}

// Debian has the data in /var/lib/etcd/default, and Red Hat in default.etcd.
func TestDataInAFolderOfItsOwn(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, false, id)
	if err := os.Rename(h.DataDir, h.DataDir+"-"); err != nil {
		t.Fatal(err)
	}
	h.write("var/lib/etcd/conf", "")
	if err := os.Rename(h.DataDir+"-", h.DataDir+"/default"); err != nil {
		t.Fatal(err)
	}
	f := &ClusterState{}
	for _, s := range []Step{{Action: ActionStart}, {Action: ActionStop},
		{Action: ActionStart, SkipCorruptCheck: true}} {
		s.Member = id
		if _, done := h.paste(f.StepCommand(s, h.Environment)); !done {
			t.Errorf("no %s", s.Action)
		}
		f.Progress.CompletedSteps = append(f.Progress.CompletedSteps, s)
	}
	if _, err := os.Stat(h.DataDir + "/default/member"); err != nil {
		t.Error(err)
	}
}

// Whoever is not root cannot see the data, and is told so.
func TestOnlyRootMayDoIt(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, false, id)
	for dir := h.DataDir; dir != os.TempDir(); dir = filepath.Dir(dir) {
		mode := os.FileMode(0o755)
		if dir == h.DataDir {
			mode = 0o500
		}
		if err := os.Chmod(dir, mode); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(func() { _ = os.Chmod(h.DataDir, 0o700) })
	stop := (&ClusterState{}).StepCommand(Step{Action: ActionStop, Member: id}, h.Environment)
	words := []string{"bash", "-c", stop}
	if os.Geteuid() == 0 {
		words = append([]string{"setpriv", "--reuid=65534", "--clear-groups"}, words...)
	}
	if said, done := h.run("", words...); done || !strings.Contains(said, "only root") {
		t.Error("it does not say why")
	}
}

// A machine keeps what earlier repairs have set aside there.
func TestAMemberJoinsAfterEarlierIncidents(t *testing.T) {
	const id = 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = f.Members
	for _, static := range []bool{false, true} {
		h := newHost(t, static, 0xbad)
		h.paste(f.StepCommand(Step{Action: ActionStop, Member: 0xbad}, h.Environment))
		if _, done := h.paste(f.StepCommand(Step{Action: ActionStartLearner, Member: id, Name: "n1",
			PeerURL: "https://10.0.0.1:2380"},
			h.Environment)); !done {
			t.Error("it does not join")
		}
	}
}

// etcd leaves a database and no WAL where it could not begin, as on a new disk.
func TestAMemberJoinsOnANewDisk(t *testing.T) {
	const id = 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = f.Members
	for _, static := range []bool{false, true} {
		h := newHost(t, static, id)
		if err := os.RemoveAll(h.DataDir + "/member/wal"); err != nil {
			t.Fatal(err)
		}
		if _, done := h.paste(f.StepCommand(Step{Action: ActionStartLearner, Member: id, Name: "n1",
			PeerURL: "https://10.0.0.1:2380"},
			h.Environment)); !done {
			t.Error("it does not join")
		}
		if static {
			h.has("member.unfinished /etc/kubernetes/manifests/etcd.yaml")
			if !strings.Contains(h.read(manifest), "--initial-cluster-state=existing") {
				t.Error("it begins an empty cluster")
			}
			continue
		}
		h.has("member.unfinished")
	}
}

// A WAL that is not where it was looked for does not say that etcd could not begin there. Its database does.
func TestAMemberWhoseWALIsElsewhereIsNotReplaced(t *testing.T) {
	const id, unit, db = 0x8211f1d0f64f3269, "/system.slice/etcd.service", "var/lib/etcd/member/snap/db"
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = f.Members
	join := Step{Action: ActionStartLearner, Member: id, Name: "n1", PeerURL: "https://10.0.0.1:2380"}
	for name, prepare := range map[string]func(*host) error{
		"nobody knows of its folder": func(h *host) error { return os.Rename(h.DataDir+"/member/wal", h.root+"/wal") },
		"only others have a folder":  func(h *host) error { h.WALDir = h.root + "/wal"; return nil },
	} {
		for _, static := range []bool{false, true} {
			for _, runs := range []bool{false, true} {
				h := newHost(t, static, 2)
				h.write(db, `{"id":2,"peerURLs":["https://10.0.0.2:2380"],"name":"n2"}`)
				if err := prepare(h); err != nil {
					t.Fatal(err)
				}
				if runs {
					h.write("unit", unit)
					h.process("11", unit, db)
				}
				before := h.files()
				said, done := h.paste(f.StepCommand(join, h.Environment))
				if done || !strings.Contains(said, "another --wal-dir") {
					t.Errorf("%s: a healthy member is replaced", name)
				}
				h.has(before)
				if told := h.read("told"); told != "" {
					t.Errorf("%s: %s", name, told)
				}
			}
		}
	}
}

// With --wal-dir, the WAL is set aside on its own disk, and comes back with the data.
func TestAWALInAnotherFolder(t *testing.T) {
	const id, joins = 0x21ce5b35182b011e, 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: joins, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = []Member{{ID: id, Name: "n1", PeerURL: "https://10.0.0.1:2380"}, f.Members[0]}
	for _, static := range []bool{false, true} {
		h := newHost(t, static, id)
		h.WALDir = h.root + "/wal/etcd"
		there := func(path string) bool {
			found, _ := filepath.Glob(path + "/*.wal")
			return len(found) > 0
		}
		move := func(from, to string) {
			if err := errors.Join(os.MkdirAll(filepath.Dir(to), 0o755), os.Rename(from, to)); err != nil {
				t.Fatal(err)
			}
		}
		do := func(s Step, at ...string) {
			t.Helper()
			said, done := h.paste(f.StepCommand(s, h.Environment))
			if !done || s.Action == ActionStop && !strings.Contains(said, h.WALDir+"."+ID(id).String()+"\n") {
				t.Errorf("no %s, or it does not say where the WAL is", s.Action)
			}
			for _, path := range []string{h.WALDir, h.DataDir + "/member/wal", h.WALDir + "." + ID(id).String(),
				h.DataDir + "/copy." + ID(id).String() + ".1/wal"} {
				if there(path) != slices.Contains(at, path) {
					t.Errorf("after %s a WAL is in %s: %v", s.Action, path, there(path))
				}
			}
		}
		move(h.DataDir+"/member/wal", h.WALDir)
		aside, copied := h.WALDir+"."+ID(id).String(), h.DataDir+"/copy."+ID(id).String()+".1/wal"
		do(Step{Action: ActionStart, Member: id}, h.WALDir, copied)
		do(Step{Action: ActionStop, Member: id}, aside, copied)
		do(Step{Action: ActionStart, Member: id, SkipCorruptCheck: true}, h.WALDir, copied)
		join := Step{Action: ActionStartLearner, Member: joins, Name: "n1", PeerURL: "https://10.0.0.1:2380"}
		do(join, aside, copied)

		// its data is gone, and the WAL is left
		h.member(id)
		move(h.DataDir+"/member/wal", h.WALDir)
		if err := errors.Join(os.RemoveAll(h.DataDir+"/member"), os.RemoveAll(aside)); err != nil {
			t.Fatal(err)
		}
		do(join, aside, copied)
	}
}

// A machine can die at each move, and a move to another disk is a copy. Pasted again, a command ends with all that was
// there.
func TestAMoveThatBrokeOff(t *testing.T) {
	const id, joins, file = 0x21ce5b35182b011e, 0x8211f1d0f64f3269, "/0000000000000000-0000000000000000.wal"
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: joins, PeerURL: "https://10.0.0.1:2380"}}}
	f.Progress.KnownMembers = []Member{{ID: id, Name: "n1", PeerURL: "https://10.0.0.1:2380"}, f.Members[0]}
	for name, prepare := range map[string]func(*host){
		"the WAL is in the data": func(*host) {},
		"the WAL has a disk of its own": func(h *host) {
			h.WALDir = h.root + "/wal/etcd/"
			h.write("wal/etcd"+file, h.read("var/lib/etcd/member/wal"+file))
			if err := os.RemoveAll(h.DataDir + "/member/wal"); err != nil {
				t.Fatal(err)
			}
		},
		"… and an old one is in the data": func(h *host) {
			h.WALDir = h.root + "/wal/etcd"
			h.write("wal/etcd"+file, h.read("var/lib/etcd/member/wal"+file)+"newer")
		},
	} {
		h := newHost(t, true, id) // its manifest is moved, too
		prepare(h)
		wal := cmp.Or(strings.TrimPrefix(h.WALDir, h.root), "var/lib/etcd/member/wal") + file
		before := h.read(wal)
		h.write("bin/mv", `#!/bin/sh
cd `+h.root+`
echo "$*" >>moves
test $(($(grep -cFx -e "$*" moves) % 2)) = 1 || exec /bin/mv "$@"
case "$2 $3" in $PWD/wal*$PWD/var/*|$PWD/var/*$PWD/wal*) mkdir -p $3; echo half >$3`+file+`;; esac
exit 1
`)
		for _, s := range []Step{{Action: ActionStop, Member: id},
			{Action: ActionStart, Member: id, SkipCorruptCheck: true},
			{Action: ActionStartLearner, Member: joins, Name: "n1", PeerURL: "https://10.0.0.1:2380"}} {
			done := false
			for n := 0; n < 9 && !done; n++ {
				_, done = h.paste(f.StepCommand(s, h.Environment))
			}
			if !done {
				t.Errorf("%s: no %s", name, s.Action)
			}
			if s.Action == ActionStart &&
				(h.read(wal) != before || h.read("var/lib/etcd/member/snap/db") != ID(id).String()) {
				t.Errorf("%s: it votes without all that it had promised", name)
			}
		}
		if _, err := os.Stat(h.root + "/" + wal); err == nil {
			t.Errorf("%s: a learner begins with an old WAL", name)
		}
	}
}

// Names are whatever somebody has written.
func TestANameIsNoCommand(t *testing.T) {
	const id = 0x8211f1d0f64f3269
	for _, evil := range []string{"$(touch evil)", "`touch evil`", "a; touch evil #", "\"\ntouch evil\n",
		"a#e touch evil#"} {
		for _, own := range []bool{false, true} {
			for _, static := range []bool{false, true} {
				h := newHost(t, static, 1)
				h.Quote = func(word string) string { return "'" + word + "'" }
				other, name := evil, "n1"
				if own {
					other, name = "n2", evil
				}
				f := &ClusterState{Members: []Member{{ID: 2, Name: other, PeerURL: "https://10.0.0.2:2380",
					Reachable: true},
					{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
				f.Progress.KnownMembers = []Member{{ID: 1, Name: name, PeerURL: "https://10.0.0.1:2380"}}
				join := f.StepCommand(Step{Action: ActionStartLearner, Member: id, Name: name,
					PeerURL: "https://10.0.0.1:2380"}, h.Environment)
				if strings.Contains(join, "evil") {
					t.Error(join)
				}
				if _, done := h.paste(join); !done {
					t.Error("it fails")
				}
				keep := f.choicesFor(Step{Action: ActionChooseSurvivors})
				if strings.Contains(strings.Join(keep[0].Keep, ""), "evil") {
					t.Error(keep)
				}
			}
		}
	}
}

// process of a unit has a file open.
func (h *host) process(pid, unit, file string) {
	h.Helper()
	h.write("proc/"+pid+"/cgroup", "1:name=systemd:"+unit+"\n0::"+unit+"\n")
	h.write("proc/"+pid+"/fd/0", "")
	if err := os.Symlink(filepath.Join(h.root, file), h.root+"/proc/"+pid+"/fd/7"); err != nil {
		h.Fatal(err)
	}
}

// One machine may have members of two clusters.
func TestTheUnitRunsAnotherMember(t *testing.T) {
	const id, unit, db = 0x21ce5b35182b011e, "/system.slice/etcd.service", "var/lib/etcd/member/snap/db"
	stop := func(h *host) (said string, done bool) {
		h.Helper()
		h.write("unit", unit)
		h.write("other/db", "")
		return h.paste((&ClusterState{}).StepCommand(Step{Action: ActionStop, Member: id}, h.Environment))
	}
	for name, prepare := range map[string]func(*host){
		"this one is down": func(h *host) { h.process("11", unit, "other/db") },
		"another unit runs this one": func(h *host) {
			h.process("11", unit,
				"other/db")
			h.process("12", unit+"2", db)
		},
		"only another unit runs": func(h *host) { h.process("12", "/system.slice/etcd-main.service", db) },
	} {
		h := newHost(t, false, id)
		prepare(h)
		if strings.Contains(name, "another") {
			h.write("bin/flock", "#!/bin/sh\nexit 1\n")
		}
		before := h.files()
		if said, done := stop(h); done || !strings.Contains(said, "the unit etcd does not have") {
			t.Errorf("%s: it is stopped", name)
		}
		h.has(before)
		if strings.Contains(h.read("told"), "disable") {
			t.Error(h.read("told"))
		}
	}
	h := newHost(t, false, id) // a shell has started etcd, and the path of its data has a link
	h.process("11", unit, "other/db")
	h.process("12", unit, db)
	if err := os.Symlink(h.DataDir, h.root+"/link"); err != nil {
		t.Fatal(err)
	}
	h.DataDir = h.root + "/link"
	if _, done := stop(h); !done || !strings.Contains(h.read("told"), "disable --now etcd\n") {
		t.Error("it still runs")
	}
}

// Who ended by itself was never stopped, so its manifest is still where the kubelet looks. It changes elsewhere, and
// comes back as a new one.
func TestAPodThatEndedStartsWithoutItsCheck(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, true, id)
	before, err := os.Stat(h.root + manifest)
	if err != nil {
		t.Fatal(err)
	}
	h.write("bin/sed", "#!/bin/sh\nls "+h.root+"/etc/kubernetes/manifests >"+h.root+"/then\nexec /usr/bin/sed \"$@\"\n")
	start := (&ClusterState{}).StepCommand(Step{Action: ActionStart, Member: id, SkipCorruptCheck: true}, h.Environment)
	for range 2 {
		if _, done := h.paste(start); !done || !strings.Contains(h.read(manifest), "InitialCorruptCheck=false") {
			t.Error("etcd would not start beside a member that differs")
		}
		h.has("copy.21ce5b35182b011e.1 member /etc/kubernetes/manifests/etcd.yaml")
	}
	if after, err := os.Stat(h.root + manifest); err != nil || os.SameFile(before, after) || h.read("then") != "" {
		t.Errorf("the kubelet may read half of it: %v", err)
	}
}

// A copy that broke off takes the room of the next one, and is no part of it.
func TestACopyThatBrokeOff(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, false, id)
	h.write("var/lib/etcd/copy.21ce5b35182b011e.1.part/wal/old.wal", "")
	h.write("bin/df", "#!/bin/sh\necho Avail; test -e "+h.DataDir+"/copy.*.part && echo 1 || echo 1000000\n")
	if _, done := h.paste((&ClusterState{}).StepCommand(Step{Action: ActionBackUpDataDir, Member: id},
		h.Environment)); !done {
		t.Error("it is not copied")
	}
	h.has("copy.21ce5b35182b011e.1 member")
	if _, err := os.Stat(h.DataDir + "/copy.21ce5b35182b011e.1/wal/old.wal"); err == nil {
		t.Error("the copy has files of another one")
	}
}

// Somebody copied the data back, instead of moving it, and the member voted on. With what is older it would forget
// that.
func TestDataThatWasSetAsideTwice(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for _, static := range []bool{false, true} {
		h, f := newHost(t, static, id), &ClusterState{}
		stop, start := f.StepCommand(Step{Action: ActionStop, Member: id}, h.Environment),
			f.StepCommand(Step{Action: ActionStart, Member: id, SkipCorruptCheck: true}, h.Environment)
		h.paste(stop)
		h.member(id)
		h.paste(stop)
		before := h.files()
		if said, done := h.paste(start); done || !strings.Contains(said, "/member.21ce5b35182b011e+\n") {
			t.Error("one of the two comes back")
		}
		h.has(before)
		if err := os.Rename(h.DataDir+"/member.21ce5b35182b011e+", h.DataDir+"/member"); err != nil {
			t.Fatal(err)
		}
		if _, done := h.paste(start); !done {
			t.Error("it does not start after that")
		}
	}
}

// systemd does not tell the quotes of a unit's command.
func TestAUnitWithAShell(t *testing.T) {
	const id = 0x8211f1d0f64f3269
	f := &ClusterState{Members: []Member{{ID: 2, Name: "n2", PeerURL: "https://10.0.0.2:2380"},
		{ID: id, PeerURL: "https://10.0.0.1:2380"}}}
	h := newHost(t, false, id)
	h.write("bin/systemctl", `#!/bin/sh
case "$*" in "show -p ControlGroup etcd") echo ControlGroup=;;
 show*) echo 'ExecStart={ path=/bin/bash ; argv[]=/bin/bash -c GOMAXPROCS=$(nproc) /usr/bin/etcd `+
		`--initial-corrupt-check=true ; ignore_errors=no ; start_time=[n/a] }';; esac
`)
	said, done := h.paste(f.StepCommand(Step{Action: ActionStart, Member: id, SkipCorruptCheck: true}, h.Environment))
	if !done || strings.Contains(h.read(dropIn+"/parallax.conf"), "ExecStart") {
		t.Error("the command is written without its quotes")
	}
	if !strings.Contains(said, "have InitialCorruptCheck on? Switch it off") {
		t.Error("etcd would not start beside a member that differs, and nobody knows why")
	}
	if err := os.RemoveAll(h.DataDir + "/member"); err != nil {
		t.Fatal(err)
	}
	said, done = h.paste(f.StepCommand(Step{Action: ActionStartLearner, Member: id, Name: "n1",
		PeerURL: "https://10.0.0.1:2380"}, h.Environment))
	if done || !strings.Contains(said, "initial-cluster: n2=https://10.0.0.2:2380,n1=https://10.0.0.1:2380, and "+
		"then: systemctl enable --now etcd\n") {
		t.Error("it does not say what to write, and how etcd starts, also with the machine")
	}
}

// A kubelet that is down ends no Pod.
func TestAPodThatDoesNotEnd(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h := newHost(t, true, id)
	h.write("bin/sleep", "#!/bin/sh\n")
	h.write("bin/crictl", strings.Replace(pods, "echo >>", "echo 4fe1; echo >>", 1)+"esac\n")
	if said, done := h.paste((&ClusterState{}).StepCommand(Step{Action: ActionStop, Member: id},
		h.Environment)); done ||
		!strings.Contains(said, "Is the kubelet down") {
		t.Error("it does not say why")
	}
	h.has("member /etc/kubernetes/etcd.yaml")
}

// Where kubeadm's etcd was started without its check, it gets it back in the end.
func TestTheCheckIsSwitchedOnAgain(t *testing.T) {
	const id = 0x21ce5b35182b011e
	h, f := newHost(t, true, id), &ClusterState{}
	if end := f.StepCommand(Step{Action: ActionDone}, h.Environment); end != "" {
		t.Error(end)
	}
	start, before := Step{Action: ActionStart, Member: id, PeerURL: "https://10.0.0.1:2380",
		SkipCorruptCheck: true}, h.read(manifest)
	h.paste(f.StepCommand(Step{Action: ActionStop, Member: id}, h.Environment))
	h.paste(f.StepCommand(start, h.Environment))
	if h.read(manifest) == before {
		t.Error("it is not switched off")
	}
	f.Progress.CompletedSteps = []Step{start}
	for range 2 {
		if _, done := h.paste(f.StepCommand(Step{Action: ActionDone}, h.Environment)); !done ||
			h.read(manifest) != before {
			t.Errorf("it stays off: %s", h.read(manifest))
		}
	}
}

// A line that is pasted a day later finds a voter, whose vote may be needed.
func TestOnlyALearnerIsRemovedByItsComparison(t *testing.T) {
	const id = 0x21ce5b35182b011e
	for learner, told := range map[string]string{
		"true":  "member list\nmember remove 21ce5b35182b011e\n",
		"false": "member list\n",
	} {
		h := newHost(t, false, id)
		h.EtcdctlCommand = func(_ []string, rest string) string { return "etcdctl " + rest }
		h.CheckCommand = func(string, []string, string) string { return "(exit 1)" }
		h.write("bin/etcdctl", "#!/bin/sh\necho \"$@\" >>"+h.root+"/told\n"+`case $2 in list)
echo "8211f1d0f64f3269, started, e2, http://10.0.0.2:2380, http://10.0.0.2:2379, true"
echo "21ce5b35182b011e, started, e1, http://10.0.0.1:2380, http://10.0.0.1:2379, `+learner+`";; esac
`)
		h.paste((&ClusterState{}).StepCommand(Step{Action: ActionPromoteLearner, Member: id}, h.Environment))
		if got := h.read("told"); got != told {
			t.Errorf("a learner: %s. It does %q", learner, got)
		}
	}
}

func TestAnInstallerStartsItsOwnEtcd(t *testing.T) {
	f := &ClusterState{}
	for _, own := range []string{"k3s", "RKE2"} {
		sh := Environment{ManagedBy: own, DataDir: "/db/etcd"}
		join := f.StepCommand(Step{Action: ActionStartLearner, Member: 1, PeerURL: "https://10.0.0.1:2380"}, sh)
		if !strings.Contains(join, "option server must name another machine, or it begins an empty cluster") {
			t.Errorf("who starts the first server without data loses all: %s", join)
		}
		if stop := f.StepCommand(Step{Action: ActionStop, Member: 1}, sh); strings.Contains(stop, "option server") {
			t.Error(stop)
		}
	}
}

// The script that ends a pause of writes is there before the pause begins, and does nothing too early.
func TestAStartThatIsPrintedAhead(t *testing.T) {
	const id = 0x21ce5b35182b011e
	damaged := httptest.NewServer(nil)
	defer damaged.Close()
	h := newHost(t, false, id)
	l := Plan{
		NextStep: Step{Action: ActionStop, Member: 1, PeerURL: damaged.URL, PausesWrites: true,
			Choices: []Choice{{Stopped: "1"}}},
		LaterSteps: []Step{{Action: ActionStart, Member: id, PeerURL: "https://10.0.0.3:2380"}},
	}
	new(ClusterState).RenderCommands(&l, h.Environment)
	start := l.LaterSteps[0].Command
	text := l.Text("")
	if !strings.Contains(text, "Only once 127.0.0.1 has said DONE") || !strings.Contains(text, start) ||
		strings.Contains(text, "--stopped") { // who asks again between the two scripts makes the pause longer
		t.Error(text)
	}
	if said, done := h.paste(start); done || !strings.Contains(said, "NOT DONE: etcd may still run at 127.0.0.1:") {
		t.Error("it starts beside the member whose damage it may copy")
	}
	h.has("member")
	damaged.Close()
	if said, done := h.paste(start); !done || !strings.HasSuffix(h.read("told"), "start --no-block etcd\n") ||
		!strings.HasPrefix(said, "DONE: ") {
		t.Error("it does not start, or does not say so")
	}
	for _, peerURL := range []string{"unix://etcd:2380", "https://$(reboot):2380", "https://a'b:2380"} {
		if line := refuses(peerURL); line != "" {
			t.Error(line)
		}
	}
}

func TestNotesThatDependOnTheShell(t *testing.T) {
	f := &ClusterState{Members: []Member{{ID: 1, ClientURL: "a", Reachable: true}, {ID: 2, ClientURL: "b"},
		{ID: 3, ClientURL: "c", Reachable: true}}}
	f.Progress.ToReplace = []ID{3} // the backup may hold what it holds
	sh := newHost(t, false, 2).Environment
	sh.CheckCommand = func(name string, urls []string, rest string) string {
		return name + " " + strings.Join(urls, ",") + " " + rest
	}
	for want, s := range map[string]Step{
		"step: check-snapshot a,c BACKUP.db\n": {Action: ActionSaveSnapshot,
			BackupCheckCommand: "parallax check"},
		"Warning: this runs systemctl disable --now etcd": {Action: ActionInspectDataDir, Member: 2},
	} {
		l := Plan{NextStep: s}
		if f.RenderCommands(&l, sh); !strings.Contains(l.Text(""), want) {
			t.Errorf("want %q:\n%s", want, l.Text(""))
		}
	}
}

// The kubelet starts a controller again that was only ended.
func TestControllersStayStopped(t *testing.T) {
	h, f := newHost(t, true, 1), &ClusterState{Progress: Progress{ToReplace: []ID{1}}}
	h.write(kubernetes+"/manifests/kube-controller-manager.yaml", "")
	h.write(kubernetes+"/manifests/kube-scheduler.yaml", "")
	before := h.files()
	do := func(kind Action) {
		l := Plan{NextStep: Step{Action: kind}}
		f.RenderCommands(&l, h.Environment)
		_, command, _ := strings.Cut(l.Text(""), "on each control-plane machine:\n")
		h.paste(command)
	}
	do(ActionSaveSnapshot)
	h.has("member /etc/kubernetes/kube-controller-manager.yaml /etc/kubernetes/kube-scheduler.yaml " + manifest)
	do(ActionDone)
	h.has(before)
	h.write(kubernetes+"/kube-scheduler.yaml", "of last year")
	if do(ActionDone); h.read(kubernetes+"/manifests/kube-scheduler.yaml") != "" {
		t.Error("a manifest that runs is overwritten")
	}
}

func TestMemberNameCannotBecomeEtcdctlFlag(t *testing.T) {
	step := Step{Action: ActionAddLearner, Name: "--help", PeerURL: "https://10.0.0.1:2380"}
	if command := new(ClusterState).StepCommand(step, newHost(t, false, 1).Environment); strings.Contains(command,
		step.Name) {
		t.Errorf("the name is passed as a flag: %s", command)
	}
}

func TestAddingAMemberSaysOneLine(t *testing.T) {
	const added = "Member 8211f1d0f64f3269 added as learner to cluster ef37ad9dc622a7c4\n"
	h := newHost(t, false, 1)
	add := new(ClusterState).StepCommand(Step{Action: ActionAddLearner, Name: "e1", PeerURL: "https://10.0.0.1:2380"},
		h.Environment)
	h.write("bin/etcdctl", "#!/bin/sh\necho '"+added+"\nETCD_NAME=\"e1\"'\n")
	if said, done := h.paste(add); said != added || !done {
		t.Error(said)
	}
	h.write("bin/etcdctl", "#!/bin/sh\necho 'Error: unhealthy cluster' >&2; exit 1\n")
	if said, done := h.paste(add); said != "Error: unhealthy cluster\n" || done {
		t.Error(said)
	}
}

// Steps for a member whose data is still needed must not link to the procedure that erases the node.
func TestTalosStepsLinkToTheVendorsProcedure(t *testing.T) {
	const keepData, replace = "/disaster-recovery", "/scaling-down"
	for kind, link := range map[Action]string{
		ActionInspectDataDir: keepData, ActionBackUpDataDir: keepData, ActionStart: keepData,
		ActionStop: replace, ActionAddLearner: replace, ActionStartLearner: replace,
	} {
		l := Plan{NextStep: Step{Action: kind, Member: 0xa1, PeerURL: "https://10.0.0.1:2380"}}
		new(ClusterState).RenderCommands(&l, Environment{ManagedBy: Talos})
		text := l.NextStep.Command
		if !strings.Contains(text, "member a1 at https://10.0.0.1:2380") || !strings.HasSuffix(text, link) {
			t.Errorf("%s: want the member and a link to %s, got:\n%s", kind, link, text)
		}
		for line := range strings.Lines(text) {
			if !strings.HasPrefix(line, "#") {
				t.Errorf("%s: %q is not a comment", kind, line)
			}
		}
		if l.NextStep.RunOnHost != "" {
			t.Errorf("%s: asks for a shell on %s", kind, l.NextStep.RunOnHost)
		}
	}
}
