package simhost

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/unit"
)

const (
	unitDir        = "/etc/systemd/system"
	runtimeUnitDir = "/run/systemd/system"
	unitPath       = unitDir + "/etcd.service"
)

// unitTemplate is etcd's unit. Its arguments are the Environment lines and the
// flags.
const unitTemplate = `[Unit]
Description=etcd

[Service]
Type=notify
%sExecStart=/usr/local/bin/etcd \
  %s
`

// systemdState is etcd's unit as of the last "systemctl daemon-reload".
type systemdState struct {
	dropInPaths []string
	// settings holds the values of each directive, such as ExecStart.
	settings map[string][]string
}

// writeUnit writes and loads etcd's unit. It passes the bootstrap settings as
// environment variables, because etcd refuses to start if such a setting is
// also given as a flag, and a command that overrides them has to handle that.
// h.mu must be held.
func (h *Host) writeUnit() error {
	var environment strings.Builder
	var flags []string
	for _, flag := range h.flags {
		if !strings.HasPrefix(flag, "--initial-cluster") {
			flags = append(flags, flag)
			continue
		}
		name, value, _ := strings.Cut(flag[len("--"):], "=")
		name = strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
		fmt.Fprintf(&environment, "Environment=ETCD_%s=%s\n", name, value)
	}
	text := fmt.Sprintf(unitTemplate, &environment, strings.Join(flags, " \\\n  "))
	if err := h.WriteFile(unitPath, text); err != nil {
		return err
	}
	return h.reloadUnit()
}

// reloadUnit reads etcd's unit and its drop-ins. h.mu must be held.
func (h *Host) reloadUnit() error {
	state := systemdState{settings: map[string][]string{}}
	for _, dir := range []string{runtimeUnitDir, unitDir} {
		paths, _ := filepath.Glob(h.Path(dir + "/etcd.service.d/*.conf")) // the pattern is valid
		for _, path := range paths {
			state.dropInPaths = append(state.dropInPaths, strings.TrimPrefix(path, h.root))
		}
	}

	for _, path := range append([]string{unitPath}, state.dropInPaths...) {
		text, err := os.ReadFile(h.Path(path))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		options, err := unit.DeserializeOptions(strings.NewReader(string(text)))
		if err != nil {
			return fmt.Errorf("parse %s: %w", path, err)
		}
		for _, option := range options {
			// An empty value resets the directive.
			if option.Value == "" {
				delete(state.settings, option.Name)
				continue
			}
			value := strings.ReplaceAll(option.Value, "\\\n", " ")
			state.settings[option.Name] = append(state.settings[option.Name], value)
		}
	}
	h.systemd = state
	return nil
}

var wordPattern = regexp.MustCompile(`"[^"]*"|\S+`)

// words returns the words of a directive, without their double quotes.
func (s systemdState) words(directive string) []string {
	words := wordPattern.FindAllString(strings.Join(s.settings[directive], " "), -1)
	for i, word := range words {
		words[i] = strings.Trim(word, `"`)
	}
	return words
}

// unitCommand returns the environment variables and the command line of etcd's
// unit, as arguments for env. h.mu must be held.
func (h *Host) unitCommand() (command []string, err error) {
	if n := len(h.systemd.settings["ExecStart"]); n != 1 {
		return nil, fmt.Errorf("etcd.service has %d ExecStart settings", n)
	}
	for _, path := range h.systemd.words("AssertPathExists") {
		path, wantsMissing := strings.CutPrefix(path, "!")
		if _, err := os.Stat(h.Path(path)); (err != nil) != wantsMissing {
			return nil, errors.New("assertion failed on job for etcd.service")
		}
	}

	environment := map[string]string{}
	for _, assignment := range h.systemd.words("Environment") {
		name, value, _ := strings.Cut(assignment, "=")
		environment[name] = value
	}
	for _, name := range h.systemd.words("UnsetEnvironment") {
		delete(environment, name)
	}
	for name, value := range environment {
		command = append(command, name+"="+value)
	}
	for _, word := range h.systemd.words("ExecStart") {
		if name, isVariable := strings.CutPrefix(word, "$"); isVariable {
			command = append(command, strings.Fields(environment[name])...)
		} else {
			command = append(command, word)
		}
	}
	return command, nil
}

// systemctl simulates the subcommands that manage etcd.service, and those that
// query any other unit. h.mu must be held.
func (h *Host) systemctl(args arguments) result {
	verb := args.operands[0]
	name := strings.TrimSuffix(args.operands[len(args.operands)-1], ".service")
	properties := h.unitProperties(name)
	switch verb {
	case "daemon-reload":
		return resultOf(h.reloadUnit())
	case "show":
		names := slices.Sorted(maps.Keys(properties))
		if args.has("-p", "--property") {
			names = strings.Split(strings.Join(args.values("-p", "--property"), ","), ",")
		}
		var out strings.Builder
		for _, name := range names {
			fmt.Fprintf(&out, "%s=%s\n", name, properties[name])
		}
		return result{Stdout: out.String()}
	case "is-active":
		return result{Stdout: properties["ActiveState"] + "\n"}
	case "status":
		return result{Stdout: fmt.Sprintf("%s.service\n  Loaded: %s\n  Active: %s\n",
			name, properties["LoadState"], properties["ActiveState"])}
	}

	if properties["FragmentPath"] != unitPath {
		return resultOf(fmt.Errorf("the simulated systemctl cannot %s %s.service", verb, name))
	}
	switch verb {
	case "start":
		return resultOf(h.launch())
	case "stop":
		return resultOf(h.Member.Stop())
	case "restart":
		return resultOf(errors.Join(h.Member.Stop(), h.launch()))
	}
	return resultOf(fmt.Errorf("the simulated systemctl does not support %q", verb))
}

// unitProperties returns the properties of a service. h.mu must be held.
func (h *Host) unitProperties(name string) map[string]string {
	if name == "kubelet" && h.platform == Kubeadm {
		return map[string]string{"LoadState": "loaded", "ActiveState": "active"}
	}
	command := h.systemd.words("ExecStart")
	if name != "etcd" || len(command) == 0 {
		return map[string]string{"LoadState": "not-found", "ActiveState": "inactive"}
	}

	properties := map[string]string{
		"LoadState":    "loaded",
		"ActiveState":  "inactive",
		"FragmentPath": unitPath,
		"DropInPaths":  strings.Join(h.systemd.dropInPaths, " "),
		"Environment":  strings.Join(h.systemd.settings["Environment"], " "),
		"ExecStart": fmt.Sprintf("{ path=%s ; argv[]=%s ; ignore_errors=no ; pid=0 }",
			command[0], strings.Join(command, " ")),
	}
	switch {
	case h.Member.Running():
		properties["ActiveState"] = "active"
		// The member shares the control group of the test.
		groups, _ := os.ReadFile("/proc/self/cgroup")
		group := string(groups[strings.LastIndexByte(string(groups), ':')+1:])
		properties["ControlGroup"] = cmp.Or(strings.TrimSpace(group), "/")
	case h.isBroken:
		properties["ActiveState"] = "failed"
	}
	return properties
}
