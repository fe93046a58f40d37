package guarantee

// A watchPosition records how far a watch has advanced. Its methods implement
// the watch_order rule, whose proof is in docs/design/api-guarantees.md.
type watchPosition struct {
	// startRevision is from the create request. It is 0 for a watch that starts
	// at the member's current revision.
	startRevision int64
	// deliveredRevision is the highest revision whose events have all been
	// delivered.
	deliveredRevision int64
	// progressRevision is the highest revision of a progress notification that is
	// certain to apply to the watch.
	progressRevision int64
	// uncertainProgressRevision is the highest revision of a progress notification
	// that the member may have generated before the watch existed.
	uncertainProgressRevision int64
}

// An orderViolation is a violation of watch_order. Its reason is empty if there
// is none.
type orderViolation struct {
	reason                       ViolationReason
	revision, minAllowedRevision int64
}

// afterEvents returns the position after a response with events, all of which
// have positive revisions, and the violation that the response constitutes.
func (p watchPosition) afterEvents(r *watchResponse) (watchPosition, orderViolation) {
	var v orderViolation
	switch lowest := r.lowestEventRevision; {
	case lowest < p.startRevision:
		v = orderViolation{ReasonEventBeforeStartRevision, lowest, p.startRevision}
	case lowest <= p.deliveredRevision:
		v = orderViolation{ReasonEventOutOfOrder, lowest, p.deliveredRevision + 1}
	case lowest <= p.progressRevision:
		v = orderViolation{ReasonEventAfterProgressNotification, lowest, p.progressRevision + 1}
	case r.revisionBeforeDecrease != 0:
		v = orderViolation{ReasonEventOutOfOrder, r.revisionAfterDecrease, r.revisionBeforeDecrease}
	case lowest <= p.uncertainProgressRevision:
		v = orderViolation{ReasonEarlyProgressNotification, lowest, p.uncertainProgressRevision + 1}
	}

	// Advance the position to the revision of the last event. The header's
	// revision is not used, because it may be ahead of events that are still to
	// come.
	complete := r.lastEventRevision
	if r.isFragment {
		// The last revision is not complete yet, because the next fragment may have
		// more of its events.
		complete--
	}
	p.deliveredRevision = max(p.deliveredRevision, complete)
	// Forget the early progress notification, so that it is reported only once,
	// however many later responses have events that it covered.
	p.uncertainProgressRevision = 0
	return p, v
}

// afterProgress returns the position after a progress notification, and the
// violation that the notification constitutes. mayBeEarly is true if the member
// may have generated the notification before the watch existed.
func (p watchPosition) afterProgress(revision int64, mayBeEarly bool) (watchPosition, orderViolation) {
	reason := ReasonStaleProgressNotification
	floor := max(p.startRevision-1, p.deliveredRevision, p.progressRevision)
	if mayBeEarly {
		reason = ReasonEarlyProgressNotification
		p.uncertainProgressRevision = max(p.uncertainProgressRevision, revision)
	} else {
		p.progressRevision = max(p.progressRevision, revision)
	}
	if revision < floor {
		return p, orderViolation{reason, revision, floor}
	}
	return p, orderViolation{}
}
