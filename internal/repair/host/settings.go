package host

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// etcdSettings maps the names of etcd's flags, such as "data-dir", to their values.
type etcdSettings map[string]string

// envVarForFlag returns the environment variable that corresponds to a flag.
// etcd refuses to start if both are set.
func envVarForFlag(name string) string {
	return "ETCD_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

func (s etcdSettings) flagNames() []string { return slices.Sorted(maps.Keys(s)) }

// commandLineArgs returns s as command-line arguments.
func (s etcdSettings) commandLineArgs() []string {
	var flags []string
	for _, name := range s.flagNames() {
		flags = append(flags, "--"+name+"="+s[name])
	}
	return flags
}

// memberName returns the value of --name, or etcd's default.
func (s etcdSettings) memberName() string { return cmp.Or(s["name"], "default") }

// advertisedPeerURLs returns the peer URLs that etcd advertises. The result is empty if they are
// not configured.
func (s etcdSettings) advertisedPeerURLs() []string {
	return strings.FieldsFunc(s["initial-advertise-peer-urls"], func(r rune) bool { return r == ',' || r == ' ' })
}

func isTrue(value string) bool {
	// An invalid value counts as false, because etcd would not start with it anyway.
	enabled, _ := strconv.ParseBool(value)
	return enabled
}

// withoutCorruptCheck returns the settings that must change to disable the
// initial corruption check. The result is empty if the check is not enabled.
func (s etcdSettings) withoutCorruptCheck() etcdSettings {
	changed := etcdSettings{}
	// Before etcd 3.6, this flag enables the check. Later versions use the
	// feature gate that is handled below.
	const flag = "experimental-initial-corrupt-check"
	if isTrue(s[flag]) {
		changed[flag] = "false"
	}

	gates := strings.Split(strings.ReplaceAll(s["feature-gates"], " ", ""), ",")
	for i, gate := range gates {
		if value, ok := strings.CutPrefix(gate, "InitialCorruptCheck="); ok && isTrue(value) {
			gates[i] = "InitialCorruptCheck=false"
			changed["feature-gates"] = strings.Join(gates, ",")
		}
	}
	return changed
}

// overridesForJoining returns the settings that must change for etcd to join
// the given cluster. etcd ignores them once it has a WAL.
func (s etcdSettings) overridesForJoining(initialCluster string) etcdSettings {
	changed := etcdSettings{"initial-cluster": initialCluster, "initial-cluster-state": "existing"}
	// etcd rejects --initial-cluster together with discovery, so turn discovery off.
	for _, name := range []string{"discovery", "discovery-srv", "discovery-token", "discovery-endpoints"} {
		if s[name] != "" {
			changed[name] = ""
		}
	}
	return changed
}
