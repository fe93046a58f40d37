package command

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/tlsreload"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/httpget"
)

// healthcheckTimeout limits the wait for an unresponsive instance. Callers
// usually have a shorter timeout of their own, such as kubelet's
// timeoutSeconds.
const healthcheckTimeout = 5 * time.Second

// NewHealthcheck returns the "parallax healthcheck" command, which checks
// the readiness or liveness of a running instance for exec probes.
func NewHealthcheck(environ []string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "healthcheck",
		Short: "Ask a running Parallax of this machine whether it is ready, for probes that run a command",
		Long: `Ask the Parallax that runs on this machine, or in this container, whether it is ready: /readyz at the
address of --admin. It reads no configuration, so that a mistake in a file fails no Parallax that is well: where a
file or a flag of "parallax serve" sets another address, give it here, too. In the environment it is found. Where a
probe can speak HTTP, let it ask /readyz itself: that starts no process.

EXIT CODES
  0  ready
  1  not ready, or no answer, and why is on stderr
  2  the command line is wrong`,
		Example: `  parallax healthcheck
  parallax healthcheck --admin http://127.0.0.1:23794`,
		Args: rejectArgs,
	}
	addresses := cmd.Flags().StringSlice("admin", defaultAdminURLs(environ),
		"one of --listen-admin-urls or --listen-metrics-urls; of several the first that answers decides; the default "+
			"is that of the environment")
	checkLiveness := cmd.Flags().Bool("livez", false,
		"ask /livez: whether it runs, and not whether it serves clients and reaches a member")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		urls, err := cli.ParseEndpoints("--admin", *addresses, tlsreload.ClientOptions{})
		if err != nil {
			return err
		}
		path := "/readyz"
		if *checkLiveness {
			path = "/livez"
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), healthcheckTimeout)
		defer cancel()
		return probeInstance(ctx, urls, path)
	}
	return cmd
}

// probeInstance requests path from a running Parallax instance, and returns nil
// if the status is 200 OK. It tries urls in order, and the first listener that
// responds determines the result.
func probeInstance(ctx context.Context, urls []endpoint.Endpoint, path string) error {
	tlsClient, err := tlsreload.NewClient(tlsreload.ClientOptions{})
	if err != nil {
		return err
	}

	var connectErrs []error
	for _, url := range urls {
		body, err := httpget.Get(ctx, url, path, tlsClient)
		if err == nil {
			return body.Close()
		}
		if statusErr, ok := errors.AsType[httpget.StatusError](err); ok {
			return fmt.Errorf("%s%s answers %d: %s", url, path, statusErr.StatusCode,
				strings.ReplaceAll(strings.TrimSpace(statusErr.Body), "\n", "; "))
		}
		connectErrs = append(connectErrs, fmt.Errorf("%s cannot be asked: %w", url, err))
	}
	return errors.Join(connectErrs...)
}

// defaultAdminURLs returns the admin and metrics URLs on which an instance
// listens if it is configured only by the given environment variables.
func defaultAdminURLs(environ []string) []string {
	adminURLs, isSet := config.LookupEnv(environ, "PARALLAX_LISTEN_ADMIN_URLS")
	if !isSet {
		adminURLs = config.Default().ListenAdminURLs[0].String()
	}
	metricsURLs, _ := config.LookupEnv(environ, "PARALLAX_LISTEN_METRICS_URLS")
	return strings.FieldsFunc(adminURLs+","+metricsURLs, func(r rune) bool { return r == ',' })
}
