package harness

import (
	"sync"
	"testing"
)

// Subtests runs a fixed number of subtests at a time, regardless of -parallel. Unlike
// with [testing.T.Parallel], the parent can wait for them and summarize their results.
type Subtests struct {
	t     *testing.T
	slots chan struct{}
	wg    sync.WaitGroup
}

// NewSubtests returns a group that runs at most limit subtests of t at a time. The
// test must call [Subtests.Wait] before it returns.
func NewSubtests(t *testing.T, limit int) *Subtests {
	return &Subtests{t: t, slots: make(chan struct{}, limit)}
}

// Go starts a subtest as soon as the limit permits.
func (s *Subtests) Go(name string, test func(*testing.T)) {
	s.slots <- struct{}{}
	s.wg.Go(func() {
		defer func() { <-s.slots }()
		s.t.Run(name, test)
	})
}

// Wait waits for all subtests to finish.
func (s *Subtests) Wait() { s.wg.Wait() }
