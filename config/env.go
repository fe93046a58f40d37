package config

import (
	"errors"
	"regexp"
	"strings"
)

// LookupEnv is like os.LookupEnv, but searches environ instead of the process's
// environment.
func LookupEnv(environ []string, name string) (value string, ok bool) {
	for _, entry := range environ {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value, true
		}
	}
	return "", false
}

const envPrefix = "PARALLAX_"

// envVarName returns the name of the environment variable for an option.
func envVarName(option string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(option, "-", "_"))
}

// kubernetesServiceEnvPattern matches the variables that Kubernetes injects
// into every Pod in a namespace that has a Service named "parallax" or
// "parallax-*". See
// https://kubernetes.io/docs/tutorials/services/connect-applications-service/#environment-variables.
var kubernetesServiceEnvPattern = regexp.MustCompile(
	`^PARALLAX_(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT(_\d+_.+)?)$`)

// readEnv applies the PARALLAX_* environment variables.
func (l *loader) readEnv(environ []string) {
	l.currentSource = sourceEnv
	for _, entry := range environ {
		envName, value, _ := strings.Cut(entry, "=")
		suffix, ok := strings.CutPrefix(envName, envPrefix)
		if !ok {
			continue
		}

		name := strings.ToLower(strings.ReplaceAll(suffix, "_", "-"))
		switch option := l.options.Lookup(name); {
		case option != nil:
			l.markSet(envName, option, option.Value.Set(value))
		case kubernetesServiceEnvPattern.MatchString(envName):
			// Kubernetes set this variable, not the operator. Real options must be matched first,
			// because PARALLAX_REUSE_PORT also fits the pattern.
		case isMisspelledOption(name, l.options), EtcdFlagHint(name) != "":
			// Fail instead of warning, because the intended option may restrict access. A typo in
			// PARALLAX_TRUSTED_CA_FILE must not turn off client authentication.
			err := errors.New("unknown environment variable" + l.suggestionSuffix(name, envVarName))
			l.addUnknownOptionError(envName, name, err)
		default:
			l.warnf("ignoring the unknown environment variable %s%s", envName, l.suggestionSuffix(name, envVarName))
		}
	}
}
