package eventlog

import (
	"errors"
	"slices"
	"sync"
)

// A fakeDisk is an in-memory data directory that several simulated processes
// can share. Tests can make its operations fail or block.
type fakeDisk struct {
	mu         sync.Mutex
	content    []byte // content of the state file
	lockHolder *fakeStorage
	fault      func(op string) error // if non-nil, returns the error of each operation
	unblock    chan struct{}         // if non-nil, operations block until it is closed
}

// A fakeStorage is the storage through which one simulated process accesses a
// fakeDisk.
type fakeStorage struct {
	*fakeDisk
	isKilled bool // all further reads and writes fail
}

var errProcessKilled = errors.New("the process was killed")

// beginOperation locks the disk and returns the injected error for op, if any.
// The caller must call unlock when the operation is complete.
func (s *fakeStorage) beginOperation(op string) (unlock func(), err error) {
	s.mu.Lock()
	unblock := s.unblock
	s.mu.Unlock()
	if unblock != nil {
		<-unblock
	}

	s.mu.Lock()
	if s.fault != nil {
		err = s.fault(op)
	}
	if s.isKilled {
		err = errProcessKilled
	}
	return s.mu.Unlock, err
}

func (s *fakeStorage) acquire() ([]byte, error) {
	unlock, err := s.beginOperation("acquire")
	defer unlock()
	if err != nil {
		return nil, err
	}
	if s.lockHolder != nil {
		return nil, errLocked
	}

	s.lockHolder = s
	return s.content, nil
}

func (s *fakeStorage) write(content []byte) error {
	unlock, err := s.beginOperation("write")
	defer unlock()
	if err == nil {
		s.content = slices.Clone(content)
	}
	return err
}

func (s *fakeStorage) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lockHolder == s {
		s.lockHolder = nil
	}
}

// failWrites returns a fault that makes every write fail with err.
func failWrites(err error) func(op string) error {
	return func(op string) error {
		if op == "write" {
			return err
		}
		return nil
	}
}

// setFault makes operations return the result of fault. A nil fault makes them
// succeed again.
func (d *fakeDisk) setFault(fault func(op string) error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fault = fault
}

// hang makes all operations block until resume is called.
func (d *fakeDisk) hang() (resume func()) {
	unblock := make(chan struct{})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unblock = unblock
	return func() { close(unblock) }
}

// inspect returns the content of the state file, and whether a process holds the
// lock.
func (d *fakeDisk) inspect() (content string, isLocked bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return string(d.content), d.lockHolder != nil
}

// setContent replaces the content of the state file.
func (d *fakeDisk) setContent(content []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.content = content
}
