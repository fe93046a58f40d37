package config

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// connectionSection returns the options for the connection to etcd, bound to the fields of c. They
// are named after etcdctl's flags where etcdctl has an equivalent.
func (c *Config) connectionSection() optionSection {
	s := newOptionSection("Connection flags")
	s.add(configFileOption, stringValue(&c.ConfigFile, "file"),
		"YAML configuration file, whose keys are the flag names of \"parallax serve\"; other commands read the "+
			"connection settings and redact-keys from it")
	s.add("endpoints", urlListValue(&c.Endpoints, endpoint.Server),
		"comma-separated client URLs of etcd members (http://HOST:PORT, https://HOST:PORT, unix:///PATH or "+
			"HOST:PORT); Parallax discovers the other members. On a Kubernetes control plane node, omit this flag and "+
			"the TLS flags to detect etcd automatically, except for a proxy")
	s.add("cacert", stringValue(&c.CACert, "file"),
		"CA bundle for verifying the TLS certificates of the etcd members (default: the system's CAs)")
	s.add("cert", stringValue(&c.Cert, "file"), "TLS client certificate that Parallax presents to the etcd members")
	s.add("key", stringValue(&c.Key, "file"), "private key for the client certificate in --cert")
	s.add("insecure-skip-tls-verify", boolValue(&c.InsecureSkipTLSVerify),
		"do not verify the TLS certificates of the etcd members (insecure; use only for testing)")
	s.add("insecure-transport", boolValue(&c.InsecureTransport),
		"use plain HTTP for endpoints that have no scheme, unless a TLS flag is set; set it to false to use HTTPS")
	s.add("tls-server-name", stringValue(&c.TLSServerName, "name"),
		"host name to verify the members' TLS certificates against (default: the host of each endpoint)")
	s.add("user", userCredentialsValue(&c.User),
		"etcd user for Parallax's own requests, if etcd has authentication enabled; the user needs read access "+
			"to all keys, and the root role on some patch releases (see "+docsURL+"tls.md). "+
			"Repairs also need the root role, as does \"parallax check\" without --read-keys. These credentials "+
			"are never applied to clients of the proxy")
	s.add(passwordOption, passwordValue(&c.Password),
		"password for --user; prefer --password-file, because other users of this host can see command lines")
	s.add("password-file", stringValue(&c.PasswordFile, "file"),
		"file that contains the password for --user; other users must not have access to it")
	s.add("dial-timeout", durationValue(&c.DialTimeout, time.Millisecond, 24*time.Hour),
		"timeout for each of Parallax's own attempts to connect to an etcd member")
	s.add("command-timeout", durationValue(&c.CommandTimeout, 0, 24*time.Hour),
		"how long to wait for an unresponsive member if --wait is not set; it does not limit the total run time. "+
			"\"parallax serve\" does not need it, because it keeps retrying")

	// Hide the flags that exist only for compatibility with etcdctl. Parallax's own equivalents are
	// a URL scheme and --wait.
	s.Lookup("insecure-transport").Hidden = true
	s.Lookup("command-timeout").Hidden = true
	return s
}

// RegisterConnectionFlags adds the connection flags to a command other than
// serve, which gets them from [RegisterFlags]. [LoadConnection] parses them.
func RegisterConnectionFlags(flags *pflag.FlagSet) {
	registerDeferredParseFlags(flags, Default().connectionSection().FlagSet)
	registerIgnoredEtcdctlFlags(flags)
}

// registerIgnoredEtcdctlFlags adds the flags of etcdctl that Parallax does not
// need. They are accepted so that an etcdctl command line can be reused.
func registerIgnoredEtcdctlFlags(flags *pflag.FlagSet) {
	flags.Bool("cluster", false, "")
	flags.Duration("keepalive-time", 0, "")
	flags.Duration("keepalive-timeout", 0, "")
	for _, name := range []string{"cluster", "keepalive-time", "keepalive-timeout"} {
		flags.Lookup(name).Hidden = true
	}
}

// LoadConnection loads the connection options for a command other than serve, from the same sources
// as [Load]. isSet reports whether any source has set an option.
//
// Only the connection options of cfg are meaningful, and the caller has to complete them: etcd is
// not detected (see [ApplyDetectedEtcd]), endpoints may lack a scheme (see [Config.DefaultsToTLS]),
// and the user may lack a password, for which a command can prompt.
//
// An invalid environment variable is ignored if a flag overrides it or if it is not a connection
// option. Errors are of type [ValidationErrors].
func LoadConnection(flags *pflag.FlagSet, environ []string) (cfg *Config, isSet func(option string) bool, err error) {
	l, err := loadFileAndEnv(flags, environ)
	if err != nil {
		return nil, nil, err
	}

	// The other commands make the same kind of requests as the comparisons of serve, so they
	// prefer shadow-cert and shadow-key too. This happens before the flags are read, so that an
	// explicit --cert still wins.
	for _, name := range []string{"cert", "key"} {
		if shadow := l.options.Lookup("shadow-" + name); l.invalidOptions[shadow.Name] != nil {
			l.invalidOptions[name] = l.invalidOptions[shadow.Name]
		} else if shadow.Changed {
			option := l.options.Lookup(name)
			l.markSet(shadow.Name, option, option.Value.Set(shadow.Value.String()))
		}
	}

	// From here on, only Cert and Key count. DefaultsToTLS would otherwise still see ShadowCert
	// after a flag has cleared Cert.
	l.ShadowCert, l.ShadowKey = "", ""

	// Report the invalid environment variables that this command would have used.
	l.connectionSection().VisitAll(func(option *pflag.Flag) {
		if flags.Changed(option.Name) {
			// The flag replaces the invalid value, so addConflictf must no longer suppress errors
			// about this option.
			delete(l.invalidOptions, option.Name)
		} else if err := l.invalidOptions[option.Name]; err != nil {
			l.errs = append(l.errs, strings.Split(err.Error(), "\n")...)
		}
	})

	l.readFlags(flags)
	l.readEtcdctlEnv(environ)
	l.resolveCredentials()
	l.validateEndpointsNotEmpty()
	if len(l.errs) > 0 {
		return nil, nil, l.errs
	}
	return l.Config, func(option string) bool { return l.options.Lookup(option).Changed }, nil
}

// ConnectionFlags returns the connection options, bound to the fields of c. No
// flag reveals a password through its String method.
func (c *Config) ConnectionFlags() *pflag.FlagSet { return c.connectionSection().FlagSet }

// DefaultsToTLS reports whether endpoints without a scheme use https.
func (c *Config) DefaultsToTLS() bool {
	return !c.InsecureTransport || c.InsecureSkipTLSVerify ||
		slices.ContainsFunc([]string{c.CACert, c.Cert, c.Key, c.ShadowCert, c.TLSServerName},
			func(value string) bool { return value != "" })
}

// MissingPasswordMessage is the error message for a user without a password.
const MissingPasswordMessage = "--user is set, but there is no password for it; " +
	"set --password-file or ETCDCTL_PASSWORD"

// ErrPasswordWithoutEndpoints is the error for a user whose password would be sent to the
// default endpoint without TLS. On a host without etcd, any user can listen there.
var ErrPasswordWithoutEndpoints = errors.New("an etcd user is set, but no endpoint, and Parallax sends a password " +
	"only to an address that you name; if etcd runs on this host, add --endpoints=http://127.0.0.1:2379")

// resolveCredentials splits a user of the form "name:password", and leaves at most one of Password
// and PasswordFile set. The source with the highest precedence decides. Within one source,
// --password and --password-file override an inline password.
func (l *loader) resolveCredentials() {
	name, inlinePassword, _ := strings.Cut(l.User, ":")
	l.User = name
	if l.belongsToOtherUser(passwordOption) {
		l.Password = ""
	}
	if l.belongsToOtherUser("password-file") {
		l.PasswordFile = ""
	}

	// Choose between the remaining passwords. Zero means unset, and ranks below every source.
	var passwordSource, fileSource optionSource
	if l.Password != "" {
		passwordSource = l.sourceByOption[passwordOption]
	}
	if l.PasswordFile != "" {
		fileSource = l.sourceByOption["password-file"]
	}

	switch {
	case inlinePassword != "" && l.sourceByOption["user"] > max(passwordSource, fileSource):
		l.Password = inlinePassword
		l.PasswordFile = ""
	case passwordSource > fileSource:
		l.PasswordFile = ""
	case fileSource > passwordSource:
		l.Password = ""
	case l.Password != "":
		// Both options come from the same source, so neither takes precedence.
		l.addConflictf("--password and --password-file cannot be used together; remove one of them")
	case name != "":
		// There is no password so far. --user=root overrides ETCDCTL_USER=root:secret, but it names
		// the same user, so the variable's password still applies.
		if password, ok := strings.CutPrefix(l.userBySource[sourceEtcdctlEnv], name+":"); ok {
			l.Password = password
		}
	}

	// A password needs a user.
	switch {
	case l.User != "":
	case l.PasswordFile != "":
		l.addConflictf("--password-file requires --user; set both flags or neither")
	case l.Password != "" && (passwordSource > sourceEtcdctlEnv || inlinePassword != ""):
		// Either the password was set for Parallax and not for etcdctl, or it follows an empty
		// name, as in --user=:secret.
		l.addConflictf("a password is set without a user name; pass the name with --user")
	default:
		// Discard a password that has no user instead of reporting an error. etcdctl
		// also ignores ETCDCTL_PASSWORD if no user is set.
		l.Password = ""
	}
}

// belongsToOtherUser reports whether option, which is "password" or "password-file", was set
// together with a user that another source has overridden. For example, an operator may run a
// command with --user=root in serve's container, where PARALLAX_USER is "reader". PARALLAX_PASSWORD
// is then the reader's password and must not be used for root.
func (l *loader) belongsToOtherUser(option string) bool {
	name, _, _ := strings.Cut(l.userBySource[l.sourceByOption[option]], ":")
	return name != "" && name != l.User
}
