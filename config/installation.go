package config

import (
	"regexp"
	"slices"
)

// A LocalInstallation describes how a Kubernetes installer runs the etcd member
// on this host. The other members are assumed to be set up in the same way.
type LocalInstallation struct {
	Installer string // empty if no installer was detected
	DataDir   string // empty if the installer's configuration does not specify it
	WALDir    string // empty if the WAL is inside DataDir
}

// InstallerTalos is the name of the Talos installer, which cannot be detected
// from a file on the host.
const InstallerTalos = "Talos"

// ManagesEtcd reports whether the installer starts, stops and restores etcd
// itself.
func (l LocalInstallation) ManagesEtcd() bool {
	return slices.Contains([]string{"RKE2", "k3s", "OpenShift", "kOps", InstallerTalos}, l.Installer)
}

var (
	urlPattern     = regexp.MustCompile(`https?://[^\s"',\\]+`)
	dataDirPattern = settingPattern("data.dir")
	walDirPattern  = settingPattern("wal.dir")
)

// DetectLocalInstallation returns the installer whose configuration on this
// host mentions one of memberURLs, or the zero value if there is none. Files
// that describe an unrelated etcd are ignored. root is prepended to all paths,
// and is empty except in tests.
func DetectLocalInstallation(root string, memberURLs []string) LocalInstallation {
	for _, source := range slices.Concat(etcdSources, apiServerSources) {
		content, err := source.readFile(root)
		if err != nil {
			continue // treat an unreadable file like a missing one
		}
		content = commentPattern.ReplaceAll(content, nil)
		urls := urlPattern.FindAllString(wildcardToLocalhost.Replace(string(content)), -1)
		if !slices.ContainsFunc(urls, func(url string) bool { return slices.Contains(memberURLs, url) }) {
			continue
		}

		installation := LocalInstallation{Installer: source.name}
		if match := dataDirPattern.FindSubmatch(content); match != nil {
			installation.DataDir = string(match[1])
		}
		if match := walDirPattern.FindSubmatch(content); match != nil {
			installation.WALDir = string(match[1])
		}
		return installation
	}
	return LocalInstallation{}
}
