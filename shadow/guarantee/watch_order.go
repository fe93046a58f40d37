package guarantee

// A watchPosition records how far a watch has advanced. Its methods implement
// the watch_order rule, whose proof is in docs/design/api-guarantees.md.
type watchPosition struct {
	// startRevision is from the create request. It is 0 for a watch that starts
	// at the member's current revision.
	startRevision int64
	// delivered is the highest revision whose events have all been delivered.
	delivered int64
	// notified is the highest revision of a progress notification that is
	// certain to apply to the watch.
	notified int64
	// notifiedEarly is the highest revision of a progress notification that the
	// member may have generated before the watch existed.
	notifiedEarly int64
}

// An orderViolation is a violation of watch_order. Its reason is empty if there
// is none.
type orderViolation struct {
	reason             Reason
	revision, expected int64
}

// afterEvents returns the position after a response with events, all of which
// have positive revisions, and the violation that the response constitutes.
func (p watchPosition) afterEvents(r *watchResponse) (watchPosition, orderViolation) {
	var v orderViolation
	switch lowest := r.lowestRevision; {
	case lowest < p.startRevision:
		v = orderViolation{ReasonEventBeforeStartRevision, lowest, p.startRevision}
	case lowest <= p.delivered:
		v = orderViolation{ReasonEventOutOfOrder, lowest, p.delivered + 1}
	case lowest <= p.notified:
		v = orderViolation{ReasonEventAfterProgressNotification, lowest, p.notified + 1}
	case r.decreasedFrom != 0:
		v = orderViolation{ReasonEventOutOfOrder, r.decreasedTo, r.decreasedFrom}
	case lowest <= p.notifiedEarly:
		v = orderViolation{ReasonEarlyProgressNotification, lowest, p.notifiedEarly + 1}
	}

	// The header's revision is not used, because it may be ahead of events that
	// are still to come.
	complete := r.lastRevision
	if r.isFragment {
		complete-- // the next fragment may continue the last revision
	}
	p.delivered = max(p.delivered, complete)
	p.notifiedEarly = 0 // the race is reported once, however many responses it affects
	return p, v
}

// afterProgress returns the position after a progress notification, and the
// violation that the notification constitutes. mayBeEarly is true if the member
// may have generated the notification before the watch existed.
func (p watchPosition) afterProgress(revision int64, mayBeEarly bool) (watchPosition, orderViolation) {
	reason := ReasonStaleProgressNotification
	floor := max(p.startRevision-1, p.delivered, p.notified)
	if mayBeEarly {
		reason = ReasonEarlyProgressNotification
		p.notifiedEarly = max(p.notifiedEarly, revision)
	} else {
		p.notified = max(p.notified, revision)
	}
	if revision < floor {
		return p, orderViolation{reason, revision, floor}
	}
	return p, orderViolation{}
}
