package server

import (
	"errors"
	"sync/atomic"
	"time"
)

// hungDiskTimeout is how long a repeated file operation may take before the disk is reported as
// hung. The operation itself is not interrupted.
const hungDiskTimeout = 5 * time.Second

var errDiskHung = errors.New("the disk is not responding")

// A diskFailure holds the current error of a file operation that is repeated in the background, so
// that the status can show it. It is safe for concurrent use.
type diskFailure struct {
	// onChange is called with the error when the operation starts to fail, and with nil when it
	// recovers. It is not called for every retry.
	onChange func(error)

	err atomic.Pointer[error]
}

// observe runs the operation, and records and returns its result.
func (f *diskFailure) observe(operation func() error) error {
	// An operation on a hung disk may never return, so a timer has to report it.
	reported := make(chan struct{})
	watchdog := time.AfterFunc(hungDiskTimeout, func() {
		defer close(reported)
		f.record(errDiskHung)
	})

	err := operation()
	if !watchdog.Stop() {
		<-reported // the timer's error must not replace the real result
	}
	f.record(err)
	return err
}

func (f *diskFailure) record(err error) {
	wasFailing := f.current() != nil
	f.err.Store(&err)
	if wasFailing != (err != nil) {
		f.onChange(err)
	}
}

// current returns the error of the latest attempt, or nil if it succeeded or there has been none.
func (f *diskFailure) current() error {
	if err := f.err.Load(); err != nil {
		return *err
	}
	return nil
}
