package config

import (
	"crypto/tls"
	"log/slog"
	"time"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// configFileOption is the option that names the YAML file. It cannot be set in
// that file.
const configFileOption = "config"

// SectionAnnotation is the key of the flag annotation that holds the title of
// the section in which the help text lists the flag.
const SectionAnnotation = "section"

// FlagSections returns all options, grouped as in the help text. The name of
// each FlagSet is the title of its section. The flags are bound to the fields
// of c, whose current values become the defaults.
func (c *Config) FlagSections() []*pflag.FlagSet {
	var sections []*pflag.FlagSet
	var current *pflag.FlagSet
	startSection := func(title string) {
		current = pflag.NewFlagSet(title, pflag.ContinueOnError)
		current.SortFlags = false
		sections = append(sections, current)
	}
	add := func(name string, value pflag.Value, usage string) {
		flag := current.VarPF(value, name, "", usage)
		flag.Annotations = map[string][]string{SectionAnnotation: {current.Name()}}
	}

	startSection("General")
	add(configFileOption, stringValue(&c.ConfigFile, "file"),
		"YAML file with further options; its keys are the names of the flags")
	add("listen-client-urls", urlListValue(&c.ListenClientURLs, endpoint.ClientListener),
		"where clients connect: http://IP:PORT, https://IP:PORT or unix:///PATH; port 0 takes a free one; none: an "+
			"observer without clients")
	add("endpoints", urlListValue(&c.Endpoints, endpoint.Server),
		"client addresses of all etcd members, of which clients get the one on this machine first: http://HOST:PORT, "+
			"https://HOST:PORT, unix:///PATH or HOST:PORT (https where an option of TLS is given, else http); an "+
			"observer without them and options of TLS takes the etcd that the kube-apiserver of this node uses, or "+
			"its own, if there is one")
	add("cluster-name", stringValue(&c.ClusterName, "name"),
		"what people call the etcd cluster: it stands in the divergence log, in the page and, as the label "+
			"etcd_cluster, in all metrics; none: the id of the cluster, in hex")
	add("data-dir", stringValue(&c.DataDir, "folder"),
		"folder that keeps the newest line of the divergence log, and what is known of the clients' cluster, "+
			"across restarts; none: they are in memory only")

	startSection("Clients")
	add("cert-file", stringValue(&c.CertFile, "file"),
		"PEM file with the certificate of the https listeners; read again when it changes, as every file of "+
			"certificates and keys")
	add("key-file", stringValue(&c.KeyFile, "file"), "PEM file with the key of --cert-file")
	add("trusted-ca-file", stringValue(&c.TrustedCAFile, "file"),
		"PEM file with the CAs of client certificates; "+
			"with it, clients of the https listeners must show one (as with etcd)")
	add("client-crl-file", stringValue(&c.ClientCRLFile, "file"),
		"file with the revocation lists of the CAs of --trusted-ca-file, in PEM or DER: clients whose certificate is "+
			"revoked are refused (as with etcd); connections that are open stay")
	add("client-cert-allowed-cn", nameListValue(&c.ClientCertAllowedCNs),
		"common names that a client certificate may have; none: all")
	add("tls-min-version", EnumValue(&c.TLSMinVersion, "TLS1.2|TLS1.3", tls.VersionTLS12, tls.VersionTLS13),
		"least TLS version of the https listeners")
	add("unix-socket-mode", fileModeValue(&c.UnixSocketMode),
		"who may connect to the unix listeners, in octal as for chmod")
	add("allow-unauthenticated-clients", boolValue(&c.AllowUnauthenticatedClients),
		"whoever reaches a listener may act with --cert, without a certificate of its own")
	add("host-whitelist", hostListValue(&c.HostWhitelist),
		"host names and IP addresses that HTTP/1.1 requests may use on client listeners without TLS, as protection "+
			"against DNS rebinding; * or an empty list allows all (as with etcd)")
	add("max-connections", intValue(&c.MaxConnections, 1, 1_000_000),
		"how many client connections may be open at once; one client address may have nine tenths of them")
	add("reuse-port", boolValue(&c.ReusePort),
		"let the next Parallax listen on the same ports (SO_REUSEPORT) before this one stops")
	add("shutdown-timeout", durationValue(&c.ShutdownTimeout, time.Millisecond, 10*time.Minute),
		"how long an orderly stop may take")

	startSection("Members")
	add("cacert", stringValue(&c.CACert, "file"),
		"PEM file with the CAs of the members' certificates; none: the CAs of the system")
	add("cert", stringValue(&c.Cert, "file"),
		"PEM file with the client certificate that https members see in place of the "+
			"clients' own")
	add("key", stringValue(&c.Key, "file"), "PEM file with the key of --cert")
	add("insecure-skip-tls-verify", boolValue(&c.InsecureSkipTLSVerify),
		"take any certificate of a member (CAUTION: only for testing)")
	add("tls-server-name", stringValue(&c.TLSServerName, "name"),
		"name that the members' certificates must hold; none: the host of the endpoint")

	startSection("Page, API and metrics")
	add("listen-admin-urls", urlListValue(&c.ListenAdminURLs, endpoint.AdminListener),
		"where what Parallax finds, /livez, /readyz, /metrics and /version are served, to this machine alone: "+
			"http://127.0.0.1:PORT or unix:///PATH; \"\" turns it off")
	add("listen-metrics-urls", urlListValue(&c.ListenMetricsURLs, endpoint.MetricsListener),
		"where /metrics, /livez and /readyz alone are served, to everybody and without any key: http://IP:PORT")

	startSection("Logs")
	add("log-level", EnumValue(&c.LogLevel, "debug|info|warn|error", slog.LevelDebug, slog.LevelInfo,
		slog.LevelWarn, slog.LevelError),
		"least level of the operational log on stderr; "+
			"with debug the admin addresses serve /debug/pprof/, as with etcd")
	add("log-format", EnumValue(&c.LogFormat, "text|json", "text", "json"), "format of the operational log on stderr")
	add("divergence-log", stringValue(&c.DivergenceLog, "file"),
		"file of the divergence log, lines of JSON; opened anew at SIGHUP; none or - writes them to stdout")
	add("redact-keys", keyPrefixListValue(&c.RedactKeys),
		"prefixes of keys: what follows one is hidden wherever Parallax shows a key, and the revision at which the "+
			"key was created stands for it; "+
			"the names of Kubernetes' Secrets and of OpenShift's OAuth tokens are always hidden")

	startSection("Shadow, which compares the members")
	add("shadow", boolValue(&c.Shadow), "check what the members hold; false: only relay")
	add("discover-members", boolValue(&c.DiscoverMembers),
		"check every member that the endpoints list, not only the endpoints")
	add("shadow-pause-file", stringValue(&c.ShadowPauseFile, "file"), "all reads of keys stop while this file exists")
	add("shadow-cert", stringValue(&c.ShadowCert, "file"),
		"PEM file with a client certificate of the shadow's own; none: --cert")
	add("shadow-key", stringValue(&c.ShadowKey, "file"), "PEM file with the key of --shadow-cert")
	add("shadow-user", stringValue(&c.ShadowUser, "name"),
		"etcd user of the shadow, where etcd has authentication on; none: no user")
	add("shadow-password-file", stringValue(&c.ShadowPasswordFile, "file"),
		"file with the password of --shadow-user, in one line")
	add("shadow-max-reads-per-second", floatValue(&c.ShadowMaxReadsPerSecond, 1_000_000),
		"how often each member is read for what clients do; bytes follow it, 1 MiB for 50 reads; 0: only the scrub "+
			"reads keys")
	add("scrub-interval", durationValue(&c.ScrubInterval, 0, 366*24*time.Hour),
		"time within which the scrub compares every key, also those that nobody touches; small clusters take a "+
			"minute. 0: it reads only when an incident needs that to close")
	add("scrub-max-bytes-per-second", ByteSizeValue(&c.ScrubMaxBytesPerSecond, 1),
		"budget of the scrub for each member")
	return sections
}

// flagSet returns a single FlagSet with all options, bound to the fields of c.
func (c *Config) flagSet() *pflag.FlagSet {
	all := pflag.NewFlagSet("", pflag.ContinueOnError)
	all.SortFlags = false
	for _, section := range c.FlagSections() {
		all.AddFlagSet(section)
	}
	return all
}

// ReloadableOptions returns the names of the options that take effect on
// SIGHUP. Changing any other option requires a restart.
func ReloadableOptions() []string {
	return []string{"log-level", "shadow-max-reads-per-second", "scrub-max-bytes-per-second"}
}
