package command

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/cli"
)

// This test must not be parallel, because it changes goos.
func TestRun_RejectsLinuxOnlyCommandsOnMacOS(t *testing.T) {
	original := goos
	goos = "darwin"
	t.Cleanup(func() { goos = original })

	// A command that is not rejected must not get as far as changing this host.
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for args, wantRejected := range map[string]bool{
		"serve --config=/nonexistent":   true,
		"repair remove --dry-run":       true,
		"repair rejoin --dry-run":       true,
		"repair undo --dry-run":         true,
		"serve --help":                  false,
		"check --endpoints=127.0.0.1:1": false,
		"check-snapshot /nonexistent":   false,
		"repair remove --manual":        false,
		"status":                        false,
	} {
		var stderr strings.Builder
		code := Run(ctx, strings.Fields(args), nil, io.Discard, &stderr)
		rejected := code == cli.ExitUsage && strings.Contains(stderr.String(), "only on Linux")
		if rejected != wantRejected {
			t.Errorf("%s: rejected = %t, want %t (exit code %d):\n%s", args, rejected, wantRejected, code, &stderr)
		}
	}
}
