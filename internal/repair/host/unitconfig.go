package host

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/etcd-parallax/parallax/pkg/launch"
)

var (
	// execStartPattern matches the ExecStart property, and captures the program
	// and its arguments. systemd prints the arguments without their quotes.
	execStartPattern = regexp.MustCompile(`path=(\S+) ; argv\[\]=(.*?) ; ignore_errors=`)
	// assignmentPattern matches one entry of the Environment property, such as A=1 or "B=two
	// words".
	assignmentPattern = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\S+`)
)

// readConfig works out etcd's original settings, data directories and command from the unit. It
// does not touch u.configState, which [loadUnit] sets.
func (u *systemdUnit) readConfig() error {
	env, err := u.environment()
	if err != nil {
		return err
	}

	match := execStartPattern.FindStringSubmatch(u.property("ExecStart"))
	if match == nil {
		return fmt.Errorf("%w: %s has no command", ErrUnsupported, u.name)
	}
	program, commandLine := match[1], match[2]
	isEtcd, err := u.isEtcdBinary(program)
	if err != nil {
		return err
	}
	if !isEtcd {
		return fmt.Errorf("%w: %s starts etcd through %s", ErrUnsupported, u.name, program)
	}

	// Approximate systemd's expansion of variables such as Debian's $DAEMON_ARGS. A value that
	// contains spaces is split, but these arguments are only used to look up settings. The drop-in
	// starts etcd with u.execStart, which is verbatim.
	var args []string
	for _, word := range strings.Fields(os.Expand(commandLine, func(name string) string { return env[name] })) {
		args = append(args, strings.NewReplacer(`"`, "", `'`, "").Replace(word))
	}
	u.settings = launch.Process{Args: args, Env: env}.EtcdSettings()

	if path := u.settings["config-file"]; path != "" {
		if err := u.readConfigFile(u.absolutePath(path)); err != nil {
			return err
		}
	}

	// etcd's default data directory is NAME.etcd in its working directory.
	u.settings["data-dir"] = cmp.Or(u.settings["data-dir"], u.settings.memberName()+".etcd")
	u.dataDir, u.walDir = u.absolutePath(u.settings["data-dir"]), u.absolutePath(u.settings["wal-dir"])
	return u.readExecStart()
}

// absolutePath resolves path against the unit's working directory. An empty path stays empty.
func (u *systemdUnit) absolutePath(path string) string {
	switch {
	case path == "":
		return ""
	case filepath.IsAbs(path):
		return filepath.Clean(path)
	}
	// Strip the prefix with which systemd marks a working directory that is
	// allowed to be missing.
	return filepath.Join("/", strings.TrimLeft(u.property("WorkingDirectory"), "!-"), path)
}

// environment returns the unit's environment variables. It omits [flagsVariable], so that the
// command line expands to etcd's original flags even during a repair.
func (u *systemdUnit) environment() (map[string]string, error) {
	env := map[string]string{}
	for _, assignment := range assignmentPattern.FindAllString(u.property("Environment"), -1) {
		name, value, _ := strings.Cut(unquote(assignment), "=")
		env[name] = unquote(value)
	}

	// As in systemd, the files override Environment=. An entry looks like "/etc/default/etcd
	// (ignore_errors=yes)", and such a file need not exist.
	for _, entry := range u.properties["EnvironmentFiles"] {
		path, _, _ := strings.Cut(entry, " (ignore_errors=")
		if path == "" {
			continue
		}
		content, err := readFile(u.sys, path)
		if ignoreNotExist(err) != nil {
			return nil, err
		}
		maps.Copy(env, launch.ParseEnvFile(content))
	}

	delete(env, flagsVariable)
	return env, nil
}

// unquote strips one pair of matching quotes from s. It does not interpret escapes.
func unquote(s string) string {
	if len(s) >= 2 && (s[0] == '"' || s[0] == '\'') && s[len(s)-1] == s[0] {
		return s[1 : len(s)-1]
	}
	return s
}

// readConfigFile replaces u.settings with the settings in etcd's configuration file, because etcd
// ignores all other flags and variables when it has such a file.
func (u *systemdUnit) readConfigFile(path string) error {
	content, err := readFile(u.sys, path)
	if err == nil {
		err = launch.UnmarshalYAML11(content, &u.etcdConfigFileValues)
	}
	if err != nil {
		return fmt.Errorf("failed to read etcd's configuration file: %w", err)
	}

	u.etcdConfigFile = path
	u.settings = launch.EtcdConfigFlags(u.etcdConfigFileValues).EtcdSettings()
	return nil
}

// isEtcdBinary reports whether program is etcd itself, as opposed to a shell, a
// script or a container runtime, which may not pass on additional flags.
func (u *systemdUnit) isEtcdBinary(program string) (bool, error) {
	if !strings.HasPrefix(filepath.Base(program), "etcd") {
		return false, nil
	}
	content, err := readFile(u.sys, program)
	return !bytes.HasPrefix(content, []byte("#!")), ignoreNotExist(err)
}

// readExecStart sets u.execStart to the last ExecStart line in the unit file and its drop-ins,
// other than Parallax's own. The ExecStart property cannot be used for this, because it has lost
// the quotes and the specifiers such as %H.
func (u *systemdUnit) readExecStart() error {
	var unit string
	for _, path := range strings.Fields(u.property("FragmentPath") + " " + u.property("DropInPaths")) {
		if path == u.dropInPath() {
			continue
		}
		content, err := readFile(u.sys, path)
		if ignoreNotExist(err) != nil {
			return err
		}
		unit += string(content) + "\n\n" // the empty line ends a continued line
	}
	if commands := launch.Directives(unit, "ExecStart"); len(commands) > 0 {
		u.execStart = commands[len(commands)-1]
	}

	// The prefix ":", as in "ExecStart=:/usr/bin/etcd", disables variable expansion, so the
	// temporary flags in flagsVariable would never reach etcd.
	if prefixes, _, _ := strings.Cut(u.execStart, "/"); u.execStart == "" || strings.Contains(prefixes, ":") {
		return fmt.Errorf("%w: flags cannot be added to the ExecStart line of %s", ErrUnsupported, u.name)
	}
	return nil
}
