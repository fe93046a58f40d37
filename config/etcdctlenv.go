package config

import (
	"errors"
	"strings"
)

// unsupportedEndpointEnvVars lists environment variables that other tools use to locate etcd, but
// that Parallax does not support. Ignoring them could select the wrong cluster, so they cause an
// error unless the endpoints are set in another way.
//
// ETCDCTL_DISCOVERY_SRV must stay first; see rejectUnsupportedEndpointEnvVars.
var unsupportedEndpointEnvVars = []string{
	"ETCDCTL_DISCOVERY_SRV", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS", "ETCD_ENDPOINTS",
}

var errUnsupportedEnvVar = errors.New(
	"this environment variable is not supported; pass the address of an etcd member with --endpoints")

// lookupEtcdctlEnv returns the name and value of the environment variable for
// an etcdctl flag. As in etcdctl, an empty value is the same as an unset one.
func lookupEtcdctlEnv(environ []string, flag string) (name, value string) {
	name = "ETCDCTL_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
	value, _ = LookupEnv(environ, name)
	return name, value
}

// EtcdctlEnvOptionNames returns the names of the options that can also be set by one of etcdctl's
// environment variables, such as "cacert" for ETCDCTL_CACERT.
//
// The other global flags of etcdctl 3.4 to 3.7 control keepalives, sizes, output or DNS discovery.
// The auth token of etcdctl 3.7 is ignored, so an operator who relies on it gets an error only when
// a member asks for credentials.
func EtcdctlEnvOptionNames() []string {
	// The variables are applied in this order. If both insecure-skip-tls-verify and cacert are set,
	// the first one wins.
	return []string{
		"endpoints", "insecure-skip-tls-verify", "insecure-transport", "cacert", "cert", "key", "user", passwordOption,
		"dial-timeout", "command-timeout",
	}
}

// readEtcdctlEnv applies etcdctl's environment variables to the options that no
// other source has set.
func (l *loader) readEtcdctlEnv(environ []string) {
	l.currentSource = sourceEtcdctlEnv
	l.rejectUnsupportedEndpointEnvVars(environ)

	// Record ETCDCTL_USER even if another source overrides it. resolveCredentials needs to know
	// which user ETCDCTL_PASSWORD belongs to.
	_, l.userBySource[sourceEtcdctlEnv] = lookupEtcdctlEnv(environ, "user")

	var applied []string
	for _, name := range EtcdctlEnvOptionNames() {
		option := l.options.Lookup(name)
		envName, value := lookupEtcdctlEnv(environ, name)
		isSet := option.Changed

		// --cacert and --insecure-skip-tls-verify are mutually exclusive. If one of them is in
		// effect, skip the variable for the other instead of causing a conflict.
		switch name {
		case "cacert":
			isSet = isSet || l.InsecureSkipTLSVerify
		case "insecure-skip-tls-verify":
			isSet = isSet || l.options.Lookup("cacert").Changed
		}
		if value == "" || isSet {
			continue
		}

		l.markSet(envName, option, option.Value.Set(value))
		if name != passwordOption {
			// Print the parsed value, which omits the password in ETCDCTL_USER=name:password.
			envName += "=" + option.Value.String()
		}
		applied = append(applied, envName)
	}

	if len(applied) > 0 {
		l.warnf("using settings from etcdctl's environment variables: %s", strings.Join(applied, " "))
	}
}

// rejectUnsupportedEndpointEnvVars records an error if one of the
// unsupportedEndpointEnvVars is set and no other source overrides it.
func (l *loader) rejectUnsupportedEndpointEnvVars(environ []string) {
	option := l.options.Lookup("endpoints")
	_, etcdctlEndpoints := lookupEtcdctlEnv(environ, option.Name)
	for i, name := range unsupportedEndpointEnvVars {
		value, _ := LookupEnv(environ, name)
		// ETCDCTL_ENDPOINTS overrides every variable except ETCDCTL_DISCOVERY_SRV (i == 0), which
		// takes precedence in etcdctl too.
		isOverridden := option.Changed || (etcdctlEndpoints != "" && i > 0)
		if value != "" && !isOverridden {
			l.markSet(name, option, errUnsupportedEnvVar)
		}
	}
}
