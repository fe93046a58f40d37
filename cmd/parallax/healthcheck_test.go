package main

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// The healthcheck command takes the admin address from the environment. It must
// not load the rest of the configuration, so that a configuration error cannot
// fail the probe of a healthy process.
func TestHealthcheck(t *testing.T) {
	c := membertest.Start(t, 1, 10)
	_, _, adminAddr := startServer(t, endpointsFlag(c))
	environ := []string{
		"PARALLAX_LISTEN_ADMIN_URLS=http://" + adminAddr,
		"PARALLAX_CONFIG=/no/such/file",
		"PARALLAX_MAX_CONNECTIONS=nonsense",
	}
	var output testkit.LogBuffer
	healthcheck := func(args ...string) int {
		return command.Run(t.Context(), append([]string{"healthcheck"}, args...), environ, &output, &output)
	}

	waitFor(t, "readiness", func() bool { return healthcheck() == command.ExitOK })
	c.Members[0].Stop()
	waitFor(t, "readiness to fail without the member", func() bool { return healthcheck() == command.ExitFailure })
	const want = "/readyz answers 503: [+]listening ok; [-]member-reachable failed: no member answered its last probe"
	if got := output.String(); !strings.Contains(got, want) {
		t.Errorf("output = %q, want it to contain %q", got, want)
	}
	if code := healthcheck("--livez"); code != command.ExitOK {
		t.Errorf("--livez: exit code = %d, want %d", code, command.ExitOK)
	}

	environ = nil
	if code := healthcheck("--livez", "--admin=http://127.0.0.1:1,http://"+adminAddr); code != command.ExitOK {
		t.Errorf("explicit --admin: exit code = %d, want %d: %s", code, command.ExitOK, output.String())
	}
	code := healthcheck("--admin=")
	if code != cli.ExitUsage || !strings.Contains(output.String(), "--admin is empty") {
		t.Errorf("empty --admin: exit code = %d, want a usage error: %s", code, output.String())
	}
}
