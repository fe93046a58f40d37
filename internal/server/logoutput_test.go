package server

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func TestLogOutput_LogsFailureAndRecoveryOnce(t *testing.T) {
	var log testutil.LogBuffer
	output := newUnstartedServer("", log.Logger()).newLogOutput()
	for _, err := range []error{nil, assert.AnError, assert.AnError, nil, nil} {
		output.onResult(err)
	}
	assert.Regexp(t, "^.*failed to write.*\n.*resumed writing.*\n$", log.String())
}

func TestReload_ReopensRotatedDivergenceLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "log")
		s := newIdleProxy(t, unusedEndpointFlag, "--divergence-log="+path)
		s.recorder.start(t.Context())
		defer s.recorder.stop()
		s.recorder.recordEvent(incident.Event{Type: incident.Opened})
		synctest.Wait()

		require.NoError(t, os.Rename(path, path+".1"))
		s.reload(s.cfg, func() (*config.Config, error) { return s.cfg, nil })
		synctest.Wait()
		s.recorder.recordEvent(incident.Event{Type: incident.Resolved})
		synctest.Wait()
		assert.FileExists(t, path)
	})
}
