package tap

// This file lets an inspector keep a request from the member.

import "github.com/etcd-parallax/parallax/pkg/inspect"

// A HeldRequest is a request that has just ended, and must not be forwarded before its verdict has arrived.
type HeldRequest struct {
	StreamID uint32
	IsJSON   bool
	Verdict  <-chan inspect.Refusal
}

// Hold implements [inspect.Observer].
func (s *stream) Hold(verdict <-chan inspect.Refusal) {
	s.tap.held = append(s.tap.held, HeldRequest{s.id, s.isJSON, verdict})
	s.tap.hasHeld.Store(true)
}

// TakeHeld returns the requests that were held since the last call. It is cheap enough to call after every
// read.
func (t *Tap) TakeHeld() []HeldRequest {
	if !t.hasHeld.Load() {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	held := t.held
	t.held = nil
	t.hasHeld.Store(false)
	return held
}

// Refuse notes that no member will get the request of the call id, so that [Tap.CanEndCall] accepts the
// call. The inspector sees it as canceled, because the error that the client gets is not etcd's.
func (t *Tap) Refuse(id uint32) {
	t.mu.Lock()
	defer t.recoverAndUnlock()
	if s := t.streams[id]; s != nil {
		s.isRefused = true
		s.endInspection(codeCanceled, false)
	}
}
