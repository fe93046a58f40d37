package server

import (
	"context"
	"io/fs"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A pauseFixture is a pauseFile on a fake disk, and the shadow that it controls.
type pauseFixture struct {
	*pauseFile
	isPaused atomic.Bool
	statErr  atomic.Pointer[error]
	log      testutil.LogBuffer
}

func (f *pauseFixture) SetPaused(paused bool) { f.isPaused.Store(paused) }
func (f *pauseFixture) IsPaused() bool        { return f.isPaused.Load() }

// startPauseFixture starts a pauseFile whose Stat returns statErr. With errDiskHung, Stat blocks
// until the next call of advance.
func startPauseFixture(t *testing.T, statErr error) *pauseFixture {
	ctx, cancel := context.WithCancel(t.Context())
	f := &pauseFixture{}
	f.statErr.Store(&statErr)
	f.pauseFile = newPauseFile("/paused", f, f.log.Logger())
	f.stat = func(string) (fs.FileInfo, error) {
		for *f.statErr.Load() == errDiskHung && ctx.Err() == nil { //nolint:errorlint // a marker, never wrapped
			time.Sleep(time.Second)
		}
		return nil, *f.statErr.Load()
	}

	var wg sync.WaitGroup
	f.start(ctx, &wg)
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return f
}

// advance makes Stat return statErr from now on, and lets a minute of simulated time pass.
func (f *pauseFixture) advance(statErr error) {
	f.statErr.Store(&statErr)
	time.Sleep(time.Minute)
	synctest.Wait()
}

func TestPauseFile_KeepsLastStateWhileDiskFails(t *testing.T) {
	for _, failure := range []error{syscall.EIO, errDiskHung} {
		for _, before := range []error{nil, fs.ErrNotExist} {
			synctest.Test(t, func(t *testing.T) {
				f := startPauseFixture(t, before)
				wasPaused := before == nil
				require.Equal(t, wasPaused, f.IsPaused())

				f.advance(failure)
				assert.Equal(t, wasPaused, f.IsPaused(), "after %v", failure)
				require.Len(t, f.notices(), 1)
				assert.Contains(t, f.notices()[0].Message, failure.Error())
				assert.Equal(t, 1, f.log.Count("level=ERROR"))

				f.advance(before)
				assert.Empty(t, f.notices())
			})
		}
	}
}

func TestPauseFile_PausesIfDiskFailsAtStartup(t *testing.T) {
	for _, failure := range []error{syscall.EIO, errDiskHung} {
		synctest.Test(t, func(t *testing.T) {
			f := startPauseFixture(t, failure)
			assert.True(t, f.IsPaused(), "after %v", failure)
			assert.NotContains(t, f.log.String(), "because the pause file exists")

			f.advance(fs.ErrNotExist)
			assert.False(t, f.IsPaused())
		})
	}
}
