package incident

import "github.com/etcd-parallax/parallax/cluster/quorum"

// The tests are in an external package because some of them render events, and
// the renderer imports this package. This file gives them access to internals.

// TrackingLimits returns the limits on the number of tracked keys and on the
// total length of their names.
func (t *Tracker) TrackingLimits() (maxKeys, maxNameBytes int) {
	return t.limits.maxKeys, t.limits.maxNameBytes
}

func (t *Tracker) SetTrackingLimits(maxKeys, maxKeysPerPrefix, maxNameBytes int) {
	t.limits = trackingLimits{maxKeys, maxKeysPerPrefix, maxNameBytes}
}

// NumTracked returns the number of tracked divergences and the total length of
// their names.
func (t *Tracker) NumTracked() (n, nameBytes int) { return len(t.tracked), t.trackedNameBytes }

func (t *Tracker) CountsByMember() map[quorum.MemberID]Counts { return t.countsByMember() }

func (t *Tracker) IsLowerBound(id quorum.MemberID, c Category) bool { return t.isLowerBound(id, c) }

const Unattributed = unattributed
