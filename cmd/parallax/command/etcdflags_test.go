package command

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/cli"
)

// Ignoring one of etcd's security flags could admit clients that etcd refuses.
func TestEtcdFlags_AreRefusedWithAlternative(t *testing.T) {
	for name, want := range map[string]string{
		"client-cert-auth":             "--trusted-ca-file",
		"client-cert-allowed-hostname": "--client-cert-allowed-cn",
		"client-cert-file":             "--cert and --key",
		"client-key-file":              "--cert and --key",
		"auto-tls":                     "--cert-file and --key-file",
		"self-signed-cert-validity":    "--cert-file and --key-file",
		"cipher-suites":                "--tls-min-version=TLS1.3",
		"tls-max-version":              "always offers TLS 1.3",
		"cors":                         "on the members",
		"peer-client-cert-auth":        "not a peer",
		"peer-trusted-ca-file":         "--cacert",
	} {
		file := filepath.Join(t.TempDir(), "parallax.yaml")
		require.NoError(t, os.WriteFile(file, []byte(name+": true\n"), 0o600))
		variable := "PARALLAX_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))

		for source, input := range map[string]struct{ args, environ []string }{
			"flag":     {args: []string{"--" + name + "=true"}},
			"file":     {args: []string{"--config=" + file}},
			"variable": {environ: []string{variable + "=true"}},
		} {
			t.Run(name+"/"+source, func(t *testing.T) {
				var stderr strings.Builder
				args := append([]string{"config", "print", "--endpoints=127.0.0.1:1"}, input.args...)
				assert.Equal(t, cli.ExitUsage, Run(t.Context(), args, input.environ, io.Discard, &stderr))
				assert.Contains(t, stderr.String(), want)
			})
		}
	}
}
