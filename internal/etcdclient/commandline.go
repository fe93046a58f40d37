package etcdclient

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// sharedFlags lists flags that every check and repair command defines with the same meaning.
// Suggested commands repeat them along with the connection flags.
var sharedFlags = []string{"config", "max-memory", "redact-keys", "show-secret-names"}

// CommandLine returns a shell command that runs the given parallax subcommand against the same
// cluster. It repeats the connection flags and shared flags that were passed to the current
// command. It also repeats the flags named in extraFlags, if they were passed; the subcommand must
// define them. Settings from the environment are left out, because the command is meant to be
// pasted into the same shell.
//
// The command never includes a password. If none is available from a file or the environment, the
// command prompts for it.
func (t *Target) CommandLine(subcommand string, extraFlags ...string) string {
	return t.formatCommandLine(func(f *pflag.Flag) bool { return f.Changed }, subcommand, extraFlags)
}

// RootCommandLine is like [Target.CommandLine], but the command logs in as etcd's root user. It
// always drops --password-file, which holds the current user's password, even if that user is root.
func (t *Target) RootCommandLine(subcommand string, extraFlags ...string) string {
	includeFlag := func(f *pflag.Flag) bool { return f.Changed && f.Name != "user" && f.Name != "password-file" }
	return t.formatCommandLine(includeFlag, subcommand, extraFlags) + " --user=root"
}

// PortableCommandLine is like [Target.CommandLine], but returns a command for another host. That
// host has a different environment, so the command spells out --user, --password-file,
// --redact-keys and the TLS flags, wherever their values came from.
//
// The command connects to urls, unless etcd was detected on this host. In that case it has no
// endpoints or certificates, so that the other host detects its own.
func (t *Target) PortableCommandLine(urls []string, subcommand string, extraFlags ...string) string {
	isDetected := t.IsDetected()
	includeFlag := func(f *pflag.Flag) bool {
		switch f.Name {
		case "endpoints", "config":
			// The endpoints are replaced below, and the other host may not have the configuration
			// file.
			return false
		case "cacert", "cert", "key", "insecure-skip-tls-verify", "tls-server-name":
			return !isDetected && f.Value.String() != f.DefValue
		case "redact-keys":
			return f.Value.String() != f.DefValue
		case "user":
			return t.settings.User != ""
		case "password-file":
			return t.settings.PasswordFile != ""
		}
		return f.Changed
	}

	command := t.formatCommandLine(includeFlag, subcommand, extraFlags)
	if isDetected {
		return command
	}
	return command + " --endpoints=" + escape.ShellWord(strings.Join(urls, ","))
}

// DetectedFlags returns flags that connect to urls with the certificates that were detected on this
// host, such as " --endpoints=URL --cacert=ca.crt" (note the leading space). Passing --endpoints
// turns detection off, so the certificates have to be spelled out. It returns "" if nothing was
// detected.
func (t *Target) DetectedFlags(urls ...string) string {
	if !t.IsDetected() {
		return ""
	}

	return " --endpoints=" + escape.ShellWord(strings.Join(urls, ",")) + certificateFlags(&t.settings)
}

// certificateFlags returns the flags for the TLS files in settings, each with a leading space.
func certificateFlags(settings *config.Config) (flags string) {
	for _, flag := range []struct{ name, path string }{
		{"cacert", settings.CACert}, {"cert", settings.Cert}, {"key", settings.Key},
	} {
		if flag.path != "" {
			flags += " --" + flag.name + "=" + escape.ShellWord(flag.path)
		}
	}
	return flags
}

// formatCommandLine returns "parallax", the subcommand, and the flags that includeFlag accepts,
// quoted for a shell. It considers only the connection flags, sharedFlags and extraFlags.
func (t *Target) formatCommandLine(includeFlag func(*pflag.Flag) bool, subcommand string, extraFlags []string) string {
	words := []string{"parallax", subcommand}
	resolved := t.settings.ConnectionFlags()
	t.Flags.VisitAll(func(f *pflag.Flag) {
		if option := resolved.Lookup(f.Name); option != nil {
			// Use the resolved value of a connection flag. The flag itself holds the
			// unparsed argument, which may include a password, whereas the resolved
			// value never prints the password.
			f = &pflag.Flag{Name: f.Name, Value: option.Value, DefValue: f.DefValue, Changed: f.Changed}
		} else if !slices.Contains(sharedFlags, f.Name) && !slices.Contains(extraFlags, f.Name) {
			return
		}
		if f.Name == "password" || !includeFlag(f) {
			return
		}

		value := f.Value.String()
		if f.Value.Type() == "bool" && value == "true" {
			words = append(words, "--"+f.Name)
			return
		}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(list.GetSlice(), ",") // String would add brackets
		}
		words = append(words, "--"+f.Name+"="+escape.ShellWord(value))
	})
	return strings.Join(words, " ")
}

// EtcdctlCommandLine returns a shell command that runs etcdctl against url, with the
// certificates and the user of the current command. It never includes a password. It
// returns "" if the connection needs --tls-server-name, which etcdctl does not have.
func (t *Target) EtcdctlCommandLine(url string, args ...string) string {
	s := t.settings
	verifiesName := !s.InsecureSkipTLSVerify && !strings.HasPrefix(url, "http://")
	if s.TLSServerName != "" && verifiesName {
		return ""
	}

	// etcdctl refuses a flag if the matching ETCDCTL_ variable is also set, so how to pass a
	// setting depends on the environment that the command will inherit.
	var variables, flags []string
	add := func(flag, value string) {
		name := "ETCDCTL_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
		current, _ := config.LookupEnv(t.Environ, name)
		switch {
		case current == value || (flag == "user" && current == value+":"+t.settings.Password):
			// The environment already has the right value, or both are empty.
		case current != "":
			// Override the variable for this command only.
			variables = append(variables, name+"="+escape.ShellWord(value))
		default:
			flags = append(flags, "--"+flag+"="+escape.ShellWord(value))
		}
	}
	add("endpoints", url)
	add("cacert", s.CACert)
	add("cert", s.Cert)
	add("key", s.Key)
	add("user", s.User)
	if s.InsecureSkipTLSVerify {
		add("insecure-skip-tls-verify", "true")
	}

	switch inherited, _ := config.LookupEnv(t.Environ, "ETCDCTL_PASSWORD"); {
	case s.PasswordFile != "":
		// etcdctl has no --password-file, so let the shell read the file.
		variables = append(variables, `ETCDCTL_PASSWORD="$(cat `+escape.ShellWord(s.PasswordFile)+`)"`)
	case s.User != "" && inherited != "" && inherited != s.Password:
		// The inherited password is not the one in use. Clear it, so that etcdctl prompts.
		variables = append(variables, "ETCDCTL_PASSWORD=")
	}

	words := slices.Concat(variables, []string{"etcdctl"}, flags)
	for _, arg := range args {
		words = append(words, escape.ShellWord(arg))
	}
	return strings.Join(words, " ")
}
