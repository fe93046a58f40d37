package repair

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/template"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/internal/wait"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
)

var (
	trialName    = flag.String("trial", "", "set up this case, and let a person repair it")
	trialDir     = flag.String("trial-dir", "", "directory for the trial's scripts (default: a new one)")
	trialVersion = flag.String("trial-etcd", "", "etcd version of the trial (default "+binary.Etcd36+")")
)

const (
	trialTimeout = time.Hour
	// trialWriteInterval is long enough for several trials to run at once.
	trialWriteInterval = 500 * time.Millisecond

	alertRulesPath = "../../deploy/prometheus/parallax.rules.yaml"
)

// onScript runs a command on a host. Its arguments are the trial's directory
// and the branches of the case statement.
const onScript = `#!/bin/sh
case $1 in
%[2]s*) echo "usage: $0 HOST [COMMAND...]; see %[1]s/README for the hosts" >&2; exit 2 ;;
esac
echo "$(date +%%T) $*" >>'%[1]s/commands.log'
shift
case $# in
0) exec "$enter" bash --norc ;;
1) exec "$enter" bash -c "$1" ;;
*) exec "$enter" "$@" ;;
esac
`

// finishScript ends a trial and prints its result. Its arguments are the
// trial's directory and the ID of the test process.
const finishScript = `#!/bin/sh
touch '%[1]s/finished'
while test ! -e '%[1]s/result' && kill -0 %[2]d 2>/dev/null; do sleep 1; done
cat '%[1]s/result'
`

// TestTrial sets up a case for a person to repair, and then checks the outcome
// as TestRepair does. "make repair-trial" runs it.
func TestTrial(t *testing.T) {
	if *trialName == "" {
		t.Skip(`run "make repair-trial"`)
	}
	c := findTrialCase(t)
	dir := createTrialDir(t)
	summary := "the trial did not reach its assertions"
	t.Cleanup(func() {
		verdict := "PASS"
		if t.Failed() {
			verdict = `FAIL (see the output of "make repair-trial")`
		}
		if err := os.WriteFile(filepath.Join(dir, "result"), []byte(verdict+": "+summary+"\n"), 0o600); err != nil {
			t.Error(err)
		}
	})

	env := newEnvironment(t, c, cmp.Or(*trialVersion, binary.Etcd36))
	c.setup(env)
	env.beginIncident(trialWriteInterval)
	fmt.Print(env.writeTrialFiles(dir))

	startedAt := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), trialTimeout)
	defer cancel()
	err := wait.Until(ctx, "the trial to be finished", func() error {
		_, err := os.Stat(filepath.Join(dir, "finished"))
		return err
	})
	if err != nil {
		t.Error(err)
	}
	elapsed := time.Since(startedAt)

	counts := env.assertRepaired(env.lostKeysOfReplacedMembers())
	summary = fmt.Sprintf("%.1f minutes; %d writes were acknowledged and %d failed; %d were discarded, "+
		"of which lost-keys lists %d", elapsed.Minutes(), len(env.writers.acknowledged), env.writers.numFailed,
		counts.discarded, counts.listed)
	t.Log(summary)
}

func findTrialCase(t *testing.T) repairCase {
	t.Helper()
	var names []string
	for _, c := range repairCases {
		if c.trialName == *trialName {
			return c
		}
		if c.trialName != "" {
			names = append(names, c.trialName)
		}
	}
	t.Fatalf("there is no case %q; choose one of %s", *trialName, strings.Join(names, ", "))
	return repairCase{}
}

// createTrialDir creates the directory for the trial's scripts and its result,
// which outlives the test.
func createTrialDir(t *testing.T) string {
	t.Helper()
	var err error
	dir := *trialDir
	switch {
	case dir == "":
		dir, err = os.MkdirTemp("", "parallax-trial-")
	case filepath.IsAbs(dir):
		err = os.Mkdir(dir, 0o755)
	default:
		err = fmt.Errorf("%s is not an absolute path", dir)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// writeTrialFiles writes the trial's scripts and instructions to dir, and
// returns the instructions.
func (env *environment) writeTrialFiles(dir string) string {
	env.Helper()
	var branches, text strings.Builder
	text.WriteString(env.firingAlerts() + "Hosts:\n")
	for _, host := range env.allHosts() {
		fmt.Fprintf(&branches, "%s|%s) enter='%s' ;;\n", host.Name, host.Address, host.EnterScript())
		role := "etcd member, run by systemd"
		if host.Member == nil {
			role = "your workstation"
		} else if env.testCase.platform == simhost.Kubeadm {
			role = "kubeadm control plane node"
		}
		fmt.Fprintf(&text, "  %-6s %-16s %s\n", host.Name, host.Address, role)
	}
	fmt.Fprintf(&text, "\nParallax is installed on every host. You are logged in to %s.\n", env.console.Name)
	if env.connectionFlags != nil {
		fmt.Fprintf(&text, "The connection flags for this cluster are:\n  %s\n", strings.Join(env.connectionFlags, " "))
	}
	fmt.Fprintf(&text, "\nTo run a command as root on a host, or to get a shell there:\n  %s/on HOST [COMMAND...]\n",
		dir)
	fmt.Fprintf(&text, "When you have finished (the trial ends after an hour):\n  %s/finish\n", dir)

	// The README comes last, because it shows that the trial is ready.
	env.must(errors.Join(
		os.WriteFile(filepath.Join(dir, "on"), fmt.Appendf(nil, onScript, dir, &branches), 0o700),
		os.WriteFile(filepath.Join(dir, "finish"), fmt.Appendf(nil, finishScript, dir, os.Getpid()), 0o700),
		os.WriteFile(filepath.Join(dir, "README"), []byte(text.String()), 0o600)))
	return text.String()
}

// firingAlerts returns the text of the alerts that the state of the cluster
// would trigger.
func (env *environment) firingAlerts() string {
	env.Helper()
	r := env.runReport(env.Context(), env.console, "parallax check "+strings.Join(env.connectionFlags, " "))
	var text string
	for _, m := range r.Members {
		if m.Status == report.MemberDivergent {
			text += env.formatAlert("ParallaxMemberDivergent",
				map[string]string{"member_id": m.ID, "member_name": m.Name})
		}
	}
	if text == "" {
		text = env.formatAlert("ParallaxDivergenceWithoutMajority", map[string]string{})
	}

	alarms, err := env.Client().AlarmList(env.Context())
	env.must(err)
	for _, alarm := range alarms.Alarms {
		text += env.formatAlert("ParallaxEtcdAlarmActive",
			map[string]string{"member_id": fmt.Sprintf("%x", alarm.MemberID), "alarm": alarm.Alarm.String()})
	}
	return text
}

// formatAlert returns the summary and the description of one of the alerts that
// Parallax ships, with the given labels.
func (env *environment) formatAlert(name string, labels map[string]string) string {
	env.Helper()
	content, err := os.ReadFile(alertRulesPath)
	env.must(err)
	var file struct {
		Groups []struct {
			Rules []struct {
				Alert       string
				Annotations struct{ Summary, Description string }
			}
		}
	}
	env.must(yaml.Unmarshal(content, &file))

	labels["etcd_cluster"] = "prod"
	var text strings.Builder
	for _, group := range file.Groups {
		for _, rule := range group.Rules {
			if rule.Alert != name {
				continue
			}
			tmpl, err := template.New(name).Parse(fmt.Sprintf("{{ $labels := . }}[FIRING] %s\n%s\n%s\n\n",
				name, rule.Annotations.Summary, rule.Annotations.Description))
			env.must(err)
			env.must(tmpl.Execute(&text, labels))
			return text.String()
		}
	}
	env.Fatalf("%s has no alert %s", alertRulesPath, name)
	return ""
}

// lostKeysOfReplacedMembers runs lost-keys on the host of each member that has
// left the cluster, and returns the listed keys by member ID.
func (env *environment) lostKeysOfReplacedMembers() map[string][]string {
	env.Helper()
	ctx, cancel := context.WithTimeout(env.Context(), 5*time.Minute)
	defer cancel()
	list, err := env.Client().MemberList(ctx)
	env.must(err)

	lostKeys := map[string][]string{}
	for _, host := range env.hosts {
		m := host.Member
		if !slices.ContainsFunc(list.Members, func(listed *etcdserverpb.Member) bool { return listed.ID == m.ID }) {
			lostKeys[m.HexID()] = env.finalLostKeys(ctx, host,
				"parallax repair lost-keys --id "+m.HexID()+" "+strings.Join(env.connectionFlags, " "))
		}
	}
	return lostKeys
}
