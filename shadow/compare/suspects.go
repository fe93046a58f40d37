package compare

import (
	"bytes"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Risk says how dangerous it is to read certain keys from a member, given the recent broken
// reads. Higher values are more dangerous.
type Risk int

const (
	// NoRisk means that no recent broken read concerns the member or the keys.
	NoRisk Risk = iota
	// RiskyMember means that a read of other keys has broken the member. Prefer other members.
	RiskyMember
	// RiskyRead means that a read of these keys has broken this member, but no other. Send the read
	// only if it is needed to break a tie.
	RiskyRead
	// RiskyKeys means that the keys must not be read from any member for now.
	RiskyKeys
)

const (
	// maxSuspects is enough for several crashes with every read slot holding a full batch.
	maxSuspects = 4096
	// maxSuspectKeyBytes bounds the memory for keys, whose length clients control.
	maxSuspectKeyBytes = 256
)

// A suspect is a range that a member was reading when its connection broke. Most suspects are
// innocent, because members usually stop for other reasons.
type suspect struct {
	keys     Range
	member   quorum.MemberID
	brokenAt time.Time
	// pause is how long the member is spared these keys, and sharedPause is how long all members are.
	pause, sharedPause time.Duration
}

// A suspectList tracks the backoff of each suspect range, oldest first. It reads no clock and is not
// safe for concurrent use.
type suspectList []suspect

// add records that member broke while reading keys. crashedAt is the same for all reads that one
// crash has broken, so that they do not lengthen each other's pauses.
func (l *suspectList) add(member quorum.MemberID, keys Range, crashedAt time.Time) {
	*l = slices.DeleteFunc(*l, func(s suspect) bool { return crashedAt.Sub(s.brokenAt) > pauseResetTime })

	// All members get a short pause, so that neither the rest of this comparison nor a prompt retry
	// carries a fatal key to the next member.
	next := suspect{keys: shorten(keys), member: member, brokenAt: crashedAt, pause: minPause, sharedPause: minPause}
	isShared := false
	for _, earlier := range *l {
		if earlier.brokenAt.Equal(crashedAt) || !earlier.keys.overlaps(keys) {
			continue
		}
		next.pause = max(next.pause, min(2*earlier.pause, maxPause))

		// Sparing one member is not enough if the keys have broken another member too, or if this
		// member had to be read during its pause to break a tie.
		isShared = isShared || earlier.member != member || crashedAt.Sub(earlier.brokenAt) < earlier.pause
	}
	if isShared {
		next.sharedPause = next.pause
	}
	*l = append((*l)[max(0, len(*l)+1-maxSuspects):], next)
}

// risk returns the risk of reading keys from member. It never returns RiskyMember.
func (l suspectList) risk(member quorum.MemberID, keys Range, now time.Time) Risk {
	risk := NoRisk
	for _, s := range l {
		switch age := now.Sub(s.brokenAt); {
		case age >= s.pause || !s.keys.overlaps(keys):
		case age < s.sharedPause:
			return RiskyKeys
		case s.member == member:
			risk = RiskyRead
		}
	}
	return risk
}

// shorten returns a copy of r whose keys are at most maxSuspectKeyBytes long, and which contains r.
func shorten(r Range) Range {
	end := r.ExclusiveEnd()
	if len(end) > maxSuspectKeyBytes {
		end = PrefixEnd(end[:maxSuspectKeyBytes])
	}
	if end == nil {
		end = []byte{0}
	}
	return Range{Key: bytes.Clone(r.Key[:min(len(r.Key), maxSuspectKeyBytes)]), End: bytes.Clone(end)}
}
