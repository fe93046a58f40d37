package command

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// addAdminFlag adds --admin to cmd and returns a pointer to its value, for parseAdminURLs.
func addAdminFlag(cmd *cobra.Command, environ []string) *[]string {
	return cmd.Flags().StringSlice("admin", defaultAdminURLs(environ),
		"admin `URLs` of the instance (its --listen-admin-urls), which are tried in order")
}

// parseAdminURLs parses the value of --admin. Any error is a usage error.
func parseAdminURLs(addresses []string) ([]endpoint.Endpoint, error) {
	urls, err := endpoint.ParseList(endpoint.Server, addresses)
	if err != nil {
		return nil, cli.UsageErrorf("--admin: %w", err)
	}
	if len(urls) == 0 {
		return nil, cli.UsageErrorf("--admin is empty; specify at least one address as %s", endpoint.Server)
	}
	return endpoint.WithDefaultScheme(urls, false), nil
}

// observerAdminURL is the admin address in deploy/kubernetes/observer. It differs from the default
// address, so that the observer can share a node with a proxy.
var observerAdminURL = endpoint.Endpoint{Scheme: "http", Address: "127.0.0.1:23792"}

// findInstance returns the Kubernetes observer's URL if the user has not chosen an address and only
// the observer's port is open. Otherwise, it returns urls, the parsed value of --admin.
//
// The observer is not simply another default for --admin. Its response would then hide a hung or
// untrusted listener on the default port, and "log --follow" would switch to the observer's log
// whenever the proxy restarts.
func findInstance(cmd *cobra.Command, environ []string, urls []endpoint.Endpoint) []endpoint.Endpoint {
	if _, isSet := config.LookupEnv(environ, "PARALLAX_LISTEN_ADMIN_URLS"); isSet || cmd.Flags().Changed("admin") {
		return urls
	}

	// These connections carry no data. httpGet checks the listener's owner before each request.
	dial := func(url endpoint.Endpoint) error {
		dialer := net.Dialer{Timeout: statusTimeout}
		conn, err := dialer.DialContext(cmd.Context(), url.Network(), url.Address)
		if err != nil {
			return err
		}
		return conn.Close()
	}
	if errors.Is(dial(urls[0]), syscall.ECONNREFUSED) && dial(observerAdminURL) == nil {
		return []endpoint.Endpoint{observerAdminURL}
	}
	return urls
}

// getFromAdminAPI is like openAdminAPI, but reads and returns up to maxStatusBytes of the body.
func getFromAdminAPI(ctx context.Context, urls []endpoint.Endpoint, path string) ([]byte, error) {
	body, err := openAdminAPI(ctx, urls, path)
	if err != nil {
		return nil, err
	}
	content, err := io.ReadAll(io.LimitReader(body, maxStatusBytes))
	return content, errors.Join(err, body.Close())
}

// openAdminAPI requests path from each URL in turn until one responds, and returns the response
// body, which the caller must close. If the status is not 200 OK, the error wraps an
// [httpStatusError]. The remaining URLs are then not tried, because they lead to the same instance.
func openAdminAPI(ctx context.Context, urls []endpoint.Endpoint, path string) (io.ReadCloser, error) {
	var failures []string
	for _, url := range urls {
		response, err := httpGet(ctx, url, path)
		if err != nil {
			failures = append(failures, fmt.Sprintf("cannot connect to %s: %v", url, err))
			continue
		}
		if response.StatusCode == http.StatusOK {
			return response.Body, nil
		}

		// A read error is ignored because the status code is the main information.
		const maxErrorBodyBytes = 4 << 10
		body, _ := io.ReadAll(io.LimitReader(response.Body, maxErrorBodyBytes))
		_ = response.Body.Close()
		return nil, fmt.Errorf("%s%s returned HTTP status %w: %s", url, path, httpStatusError(response.StatusCode),
			strings.ReplaceAll(strings.TrimSpace(string(body)), "\n", "; "))
	}
	return nil, errors.New(strings.Join(failures, "; "))
}

// An httpStatusError is a status code other than 200 OK.
type httpStatusError int

func (e httpStatusError) Error() string { return fmt.Sprintf("%d %s", int(e), http.StatusText(int(e))) }

// httpGet requests path from target over a new connection. It follows no redirects.
func httpGet(ctx context.Context, target endpoint.Endpoint, path string) (*http.Response, error) {
	scheme := "http://"
	if target.UsesTLS() {
		scheme = "https://"
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+target.Authority()+path, nil)
	if err != nil {
		return nil, err
	}

	// net/http lets a dial and its handshake continue after the request is canceled, so both need
	// their own timeouts.
	transport := &http.Transport{
		// Dial target instead of the URL's host, which is only "localhost" for a Unix socket.
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, statusTimeout)
			defer cancel()

			// A report suggests commands that the operator will run as root, so make sure that no
			// ordinary user is posing as the instance.
			return trust.DialLocal(ctx, target.Network(), target.Address)
		},
		TLSHandshakeTimeout: statusTimeout,
		DisableKeepAlives:   true,
	}
	return transport.RoundTrip(request)
}

// defaultAdminURLs returns the URLs on which an instance listens if it is configured only by
// environ. The metrics URLs come last. They serve no report, but they let --probe work when the
// admin listener is turned off.
func defaultAdminURLs(environ []string) []string {
	adminURLs, isSet := config.LookupEnv(environ, "PARALLAX_LISTEN_ADMIN_URLS")
	if !isSet {
		adminURLs = config.Default().ListenAdminURLs[0].String()
	}
	metricsURLs, _ := config.LookupEnv(environ, "PARALLAX_LISTEN_METRICS_URLS")
	return strings.FieldsFunc(adminURLs+","+metricsURLs, func(r rune) bool { return r == ',' })
}
