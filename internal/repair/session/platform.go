package session

import (
	"errors"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// A Platform is a value of --platform, which overrides the detection of how the
// members are run. The zero value means that the flag is not set.
type Platform string

// These are the values of --platform.
const (
	PlatformAuto        Platform = "auto"
	PlatformHost        Platform = "host"
	PlatformSystemd     Platform = "systemd"
	PlatformKubeadm     Platform = "kubeadm"
	PlatformStatefulSet Platform = "statefulset"
)

// String implements pflag.Value.
func (p *Platform) String() string { return string(*p) }

// Type implements pflag.Value.
func (*Platform) Type() string { return "string" }

// Set implements pflag.Value.
func (p *Platform) Set(value string) error {
	switch Platform(value) {
	case PlatformAuto, PlatformHost, PlatformSystemd, PlatformKubeadm, PlatformStatefulSet:
		*p = Platform(value)
		return nil
	}
	return errors.New("must be auto, systemd, kubeadm, host or statefulset")
}

// isStatefulSet reports whether members are to be repaired as the Pods of a
// StatefulSet.
func (p *Platform) isStatefulSet(members []repair.Member) bool {
	if *p == "" || *p == PlatformAuto {
		return repairtext.IsStatefulSet(members)
	}
	return *p == PlatformStatefulSet
}

// hostPlatform returns how etcd is run on the members' hosts, according to
// --platform or else to the installation on this host.
func (s *PersistedState) hostPlatform() repairtext.Platform {
	switch s.Platform {
	case PlatformSystemd:
		return repairtext.PlatformSystemd
	case PlatformKubeadm:
		return repairtext.PlatformKubeadm
	}
	return repairtext.Platform(s.EtcdInstallation.Installer)
}

// likelyUsesSystemd reports whether the members' hosts run etcd as a systemd
// unit. If neither --platform nor an installation on this host shows how etcd
// is run, it assumes systemd unless the cluster stores Kubernetes data, because
// only the etcd of a Kubernetes cluster is likely to be a static Pod.
func (s *PersistedState) likelyUsesSystemd(hasKubernetesData bool) bool {
	switch s.hostPlatform() {
	case "kubespray":
		return true
	case repairtext.PlatformSystemd:
		// PlatformSystemd also stands for an unknown platform, so s.Platform has to
		// show whether the operator chose systemd explicitly.
		return s.Platform == PlatformSystemd || !hasKubernetesData && !s.Progress.HasKubernetesData
	}
	return false
}
