package etcdclient

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/internal/cli"
)

// CommandLine returns a shell command that runs the given parallax subcommand
// with the flags that were passed to the current command, except omitFlags.
// It never includes a password. If none is available from a file or the
// environment, the command prompts for it.
func (t *Target) CommandLine(subcommand string, omitFlags ...string) string {
	return t.formatCommandLine(func(f *pflag.Flag) bool { return f.Changed }, subcommand, omitFlags...)
}

// PortableCommandLine is like [Target.CommandLine], but returns a command that
// connects to urls and can be run on another host. The TLS, redaction and
// password file settings are written as flags even if they were detected on
// this host or taken from its environment.
func (t *Target) PortableCommandLine(urls []string, subcommand string, omitFlags ...string) string {
	includeFlag := func(f *pflag.Flag) bool {
		switch f.Name {
		case "cacert", "cert", "key", "insecure-skip-tls-verify", "tls-server-name", "redact-keys":
			return f.Value.String() != f.DefValue
		case "user":
			return f.Changed || t.settings.PasswordFile != "" || t.Flags.Changed("config") && t.settings.User != ""
		case "password-file":
			return t.settings.PasswordFile != ""
		}
		return f.Changed
	}
	command := t.formatCommandLine(includeFlag, subcommand, append(omitFlags, "endpoints", "config")...)
	return command + " --endpoints=" + cli.ShellQuote(strings.Join(urls, ","))
}

func (t *Target) formatCommandLine(includeFlag func(*pflag.Flag) bool, subcommand string, omitFlags ...string) string {
	words := []string{"parallax", subcommand}
	resolved := t.settings.ConnectionFlags()
	t.Flags.VisitAll(func(f *pflag.Flag) {
		if option := resolved.Lookup(f.Name); option != nil {
			// Use the resolved value of a connection flag. The flag itself holds the
			// unparsed argument, which may include a password, whereas the resolved
			// value never prints the password.
			f = &pflag.Flag{Name: f.Name, Value: option.Value, DefValue: f.DefValue, Changed: f.Changed}
		}
		// The operator has to decide on --force for each command.
		isOmitted := f.Hidden || f.Name == "password" || f.Name == "force"
		if isOmitted || !includeFlag(f) || slices.Contains(omitFlags, f.Name) {
			return
		}
		value := f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(list.GetSlice(), ",")
		}
		words = append(words, "--"+f.Name+"="+cli.ShellQuote(value))
	})
	return strings.Join(words, " ")
}

// etcdctlEnv returns the shell variable assignments with which etcdctl can
// connect to url. Variables are used instead of flags because etcdctl rejects a
// flag whose variable is already set in the environment.
func (t *Target) etcdctlEnv(url string) []string {
	var assignments []string
	for _, variable := range []struct{ name, value string }{
		{"CACERT", t.TLSOptions.CACert},
		{"CERT", t.TLSOptions.Cert},
		{"ENDPOINTS", url},
		{"KEY", t.TLSOptions.Key},
	} {
		if variable.value != "" {
			assignments = append(assignments, "ETCDCTL_"+variable.name+"="+cli.ShellQuote(variable.value))
		}
	}
	if t.TLSOptions.InsecureSkipVerify {
		assignments = append(assignments, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true")
	}
	user := t.settings.User
	if user == "" {
		return assignments
	}

	// The password itself is never printed. The shell reads it from the file,
	// or etcdctl inherits it from the environment or prompts for it.
	userAssignment := "ETCDCTL_USER=" + cli.ShellQuote(user)
	switch {
	case t.settings.PasswordFile != "":
		assignments = append(assignments, userAssignment+`:"$(cat `+cli.ShellQuote(t.settings.PasswordFile)+`)"`)
	case t.getenv("ETCDCTL_PASSWORD") != "" || !strings.HasPrefix(t.getenv("ETCDCTL_USER"), user+":"):
		assignments = append(assignments, userAssignment)
	}
	return assignments
}

// RunbookShellSetup returns a shell command that sets the variables described
// in the runbook's section "shell". It sets ALL to memberURLs and KEEP to
// keepURL, which is the URL of a member whose data is to be kept. It also
// exports the connection settings for parallax and etcdctl.
func (t *Target) RunbookShellSetup(memberURLs []string, keepURL string) string {
	// KEEP is assigned even if keepURL is empty. A value left over from an
	// earlier incident could name the member that is divergent now.
	command := "ALL=" + cli.ShellQuote(strings.Join(memberURLs, ",")) + " KEEP="
	if keepURL != "" {
		command += cli.ShellQuote(keepURL)
	}

	command += "; export PARALLAX_ENDPOINTS=$ALL"
	if t.getenv("ETCDCTL_ENDPOINTS") != "" {
		command += "; unset ETCDCTL_ENDPOINTS"
	}
	if assignments := t.etcdctlEnv(""); assignments != nil {
		command += "; export " + strings.Join(assignments, " ")
	}
	return command
}
