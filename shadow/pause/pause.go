// Package pause provides the switch with which an operator suspends all of the shadow's reads, and the
// wait for a majority.
package pause

import "sync/atomic"

// A Switch records whether the shadow is paused. It does not enforce the pause; each sender consults
// it. The zero value is not paused. It is safe for concurrent use.
type Switch struct{ isPaused atomic.Bool }

// SetPaused pauses or resumes the shadow.
func (s *Switch) SetPaused(isPaused bool) { s.isPaused.Store(isPaused) }

// IsPaused reports whether the shadow is paused. A nil Switch never is, which suits commands that run
// once, such as "parallax check".
func (s *Switch) IsPaused() bool { return s != nil && s.isPaused.Load() }
