// Package launch works out the settings of etcd or kube-apiserver from the files that start them: a
// static Pod's manifest, a systemd unit, an environment file or etcd's configuration file. It reads
// no files itself.
package launch

import (
	"fmt"
	"regexp"
	"strings"
)

// A Process holds the arguments and the environment with which a program is started.
type Process struct {
	Args []string
	Env  map[string]string
}

// EtcdSettings returns etcd's settings by flag name, such as "data-dir". As in etcd, the last
// occurrence of a flag wins, and an empty variable counts as unset.
func (p Process) EtcdSettings() map[string]string {
	settings := map[string]string{}
	for variable, value := range p.Env {
		if name, ok := strings.CutPrefix(variable, "ETCD_"); ok && value != "" {
			settings[strings.ReplaceAll(strings.ToLower(name), "_", "-")] = value
		}
	}

	// There is no need to skip the value in "--name value", because it does not parse as a flag.
	for i := range p.Args {
		if name, value, _ := ParseFlag(p.Args[i:]); name != "" {
			settings[name] = value
		}
	}
	return settings
}

// APIServerSettings returns kube-apiserver's settings by flag name. Unlike etcd, kube-apiserver
// accepts underscores, as in --etcd_servers, and joins the values of a repeated list flag. Only the
// lists of etcd servers are joined here.
func (p Process) APIServerSettings() map[string]string {
	settings := map[string]string{}
	for i := range p.Args {
		name, value, _ := ParseFlag(p.Args[i:])
		switch name = strings.ReplaceAll(name, "_", "-"); name {
		case "": // not a flag
		case "etcd-servers", "etcd-servers-overrides":
			settings[name] = strings.Trim(settings[name]+","+value, ",")
		default:
			settings[name] = value
		}
	}
	return settings
}

// ParseFlag parses the flag at the start of args, which must not be empty, and returns the number
// of arguments that it consumed. It accepts "--name=value", "--name value" and a bare "--name",
// whose value is "true". The name is empty if args[0] is not a flag.
func ParseFlag(args []string) (name, value string, numArgs int) {
	if !strings.HasPrefix(args[0], "-") {
		return "", "", 1
	}
	name, value, hasValue := strings.Cut(strings.TrimLeft(args[0], "-"), "=")
	switch {
	case hasValue:
		return name, value, 1
	case len(args) > 1 && !strings.HasPrefix(args[1], "-"):
		return name, args[1], 2
	}
	return name, "true", 1
}

// EtcdConfigFlags returns the flags that are equivalent to etcd's --config-file, which
// [UnmarshalYAML11] has decoded into values. Of the nested settings, it returns only those for TLS
// with clients.
func EtcdConfigFlags(values map[string]any) Process {
	var p Process
	clientTLS, _ := values["client-transport-security"].(map[string]any)
	for _, section := range []map[string]any{values, clientTLS} {
		for name, value := range section {
			if _, isNested := value.(map[string]any); value != nil && !isNested {
				p.Args = append(p.Args, fmt.Sprintf("--%s=%v", name, value))
			}
		}
	}
	return p
}

var (
	// wordPattern matches a comment or a word. A backslash, as at the end of a line, is skipped.
	wordPattern   = regexp.MustCompile(`#.*|(?:[^\s"'\\]|"[^"]*"|'[^']*')+`)
	quotedPattern = regexp.MustCompile(`"([^"]*)"|'([^']*)'`)
	// scriptFlagPattern matches a shell's -c, also in a group such as -ec.
	scriptFlagPattern = regexp.MustCompile(`^-[a-z]*c$`)
)

// splitWords splits a script or a command line into words, and removes quotes and comments. It does
// not interpret escapes or any other syntax.
func splitWords(text string) (words []string) {
	for _, word := range wordPattern.FindAllString(text, -1) {
		if !strings.HasPrefix(word, "#") {
			words = append(words, quotedPattern.ReplaceAllString(word, "$1$2"))
		}
	}
	return words
}

// newProcess returns the process for a command that may start etcd through a wrapper, as OpenShift
// does. The script of "sh -c" is split into words, and words such as ETCD_NAME=a are added to env.
func newProcess(command []string, env map[string]string) Process {
	p := Process{Env: env}
	for i, arg := range command {
		if i > 0 && scriptFlagPattern.MatchString(command[i-1]) {
			p.Args = append(p.Args, splitWords(arg)...)
		} else {
			p.Args = append(p.Args, arg)
		}
	}
	for _, arg := range p.Args {
		if name, value, ok := strings.Cut(arg, "="); ok && strings.HasPrefix(name, "ETCD_") {
			p.Env[name] = value
		}
	}
	return p
}
