package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

const (
	defaultSize            = 3
	defaultElectionTimeout = 500 * time.Millisecond
)

// Options configures a cluster. The zero value is three members of etcd 3.6.
type Options struct {
	// Version is the etcd version of all members, such as "3.5.37". The default
	// is binary.Etcd36.
	Version string

	// Versions lists one etcd version per member, for a mixed-version cluster.
	// If it is set, Version and Size are ignored.
	Versions []string

	// Size is the number of members. The default is 3.
	Size int

	// ExtraFlags are passed to every member. They come after the flags that
	// this package sets, and therefore override them.
	ExtraFlags []string

	// Dir is the directory for the members' data and logs. Close does not
	// remove it. If Dir is empty, a temporary directory is used, which Close
	// removes.
	Dir string

	// KeepRunning leaves the members running if this process exits without
	// calling Close.
	KeepRunning bool

	// ElectionTimeout is the raft election timeout. The heartbeat interval is a
	// tenth of it. The default is 500 ms, half of etcd's default, so that tests
	// spend less time waiting for a new leader.
	ElectionTimeout time.Duration

	// WaitTimeout limits each wait for the cluster, such as for a member to start
	// or catch up. The default is a minute, which is too short for gigabytes of data.
	WaitTimeout time.Duration

	// TLS enables mutual TLS on the client URLs, with certificates issued by
	// Cluster.CA. Peer connections never use TLS.
	TLS bool

	// CAOptions are passed to [testutil.NewCA] if TLS is set.
	CAOptions []testutil.CertOption

	// ExtraSANs lists additional addresses for which the members' certificate
	// is valid, such as the address of a proxy that passes TLS through.
	ExtraSANs []string

	// RemoteRoundTrip, if positive, puts all members but the first that far away from a Parallax
	// instance that discovers them, by making them advertise a delaying relay as their client
	// URL. Raft traffic and Member.ClientURL are not delayed.
	RemoteRoundTrip time.Duration

	// Prepare, if non-nil, is called for each member before its first start. It
	// may modify the member, for example to set Flags or DataDir.
	Prepare func(*Member) error

	// NoFsync runs etcd 3.5 and later with --unsafe-no-fsync. It is for tests
	// that need more writes per second than a shared disk can sync. Give the
	// reason in a comment wherever you set it.
	//
	// Never set it if Parallax reads or moves etcd's files, because the flag also
	// changes those files. For example, bbolt preallocates 16 MiB for an empty
	// database only if fsync is on.
	NoFsync bool
}

// withDefaults returns a copy of o in which Versions and the timeouts are
// set.
func (o Options) withDefaults() Options {
	if o.Versions == nil {
		version := cmp.Or(o.Version, binary.Etcd36)
		o.Versions = slices.Repeat([]string{version}, cmp.Or(o.Size, defaultSize))
	}
	o.ElectionTimeout = cmp.Or(o.ElectionTimeout, defaultElectionTimeout)
	o.WaitTimeout = cmp.Or(o.WaitTimeout, defaultWaitTimeout)
	return o
}

// flags returns the command-line flags that apply the options to a member of
// the given etcd version.
func (o Options) flags(version string) []string {
	electionMillis := o.ElectionTimeout.Milliseconds()
	flags := []string{
		fmt.Sprintf("--heartbeat-interval=%d", electionMillis/10),
		fmt.Sprintf("--election-timeout=%d", electionMillis),
	}
	if o.NoFsync && !binary.IsBefore(version, "3.5.0") {
		flags = append(flags, "--unsafe-no-fsync")
	}
	return append(flags, o.ExtraFlags...)
}

// CorruptCheckFlag returns the flag that makes the given etcd version run its
// periodic corruption check at the given interval while it is the leader. The
// check is available in etcd 3.3 and later.
func CorruptCheckFlag(version string, interval time.Duration) string {
	flag := "--corrupt-check-time="
	if binary.IsBefore(version, "3.6.0") {
		flag = "--experimental-corrupt-check-time="
	}
	return flag + interval.String()
}
