package server

import (
	"context"
	"os"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/etcd-parallax/parallax/config"
)

// notifySystemd sends a state change to systemd. It does nothing unless
// NOTIFY_SOCKET is set, as it is in a unit with Type=notify.
func (s *server) notifySystemd(state string) {
	if _, err := daemon.SdNotify(false, state); err != nil {
		s.log.Warn("failed to notify systemd", "state", state, "error", err)
	}
}

// reloadOnSIGHUP calls reload for each signal received from sighup, until ctx
// is canceled.
func (s *server) reloadOnSIGHUP(
	ctx context.Context, loadConfig func() (*config.Config, error), sighup <-chan os.Signal,
) {
	current := s.cfg
	for {
		select {
		case <-ctx.Done():
			return
		case <-sighup:
			// systemd's reload protocol (Type=notify-reload) requires the timestamp.
			s.notifySystemd(daemon.SdNotifyReloading + "\n" + daemon.SdNotifyMonotonicUsec())
			current = s.reload(current, loadConfig)
			s.notifySystemd(daemon.SdNotifyReady)
		}
	}
}

// reload loads the configuration again, applies the options that can change at
// run time, and returns the configuration that is now in effect. If the new
// configuration is invalid, it returns current. In either case it triggers a
// reload of the certificates and reopens the divergence log file.
func (s *server) reload(current *config.Config, loadConfig func() (*config.Config, error)) *config.Config {
	loaded, err := loadConfig()
	if err != nil {
		s.log.Error("failed to reload the configuration; keeping the previous one", "error", err)
	} else {
		s.logConfigWarnings(loaded)

		var needRestart []string
		current, needRestart = current.MergeReloadable(loaded)
		s.logLevel.Set(current.LogLevel)
		s.members.SetAcceptClusterFlagValue(current.AcceptCluster)
		if s.divergenceDetector != nil {
			s.divergenceDetector.SetLimits(detectorLimits(current))
		}

		s.log.Info("configuration reloaded")
		if len(needRestart) > 0 {
			s.log.Warn("some configuration changes require a restart and were not applied", "options", needRestart)
		}
	}

	s.certs.watcher.TriggerReload()
	if s.divergenceDetector != nil {
		// logrotate sends SIGHUP after it has renamed the file.
		s.recorder.output.reopen()
	}
	return current
}
