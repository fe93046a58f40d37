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
	PlatformStatefulSet Platform = "statefulset"
)

// String implements pflag.Value.
func (p *Platform) String() string { return string(*p) }

// Type implements pflag.Value.
func (*Platform) Type() string { return "string" }

// Set implements pflag.Value.
func (p *Platform) Set(value string) error {
	switch Platform(value) {
	case PlatformAuto, PlatformHost, PlatformStatefulSet:
		*p = Platform(value)
		return nil
	}
	return errors.New("must be auto, host or statefulset")
}

// isStatefulSet reports whether members are to be repaired as the Pods of a
// StatefulSet.
func (p *Platform) isStatefulSet(members []repair.Member) bool {
	return *p == PlatformStatefulSet || *p != PlatformHost && repairtext.IsStatefulSet(members)
}
