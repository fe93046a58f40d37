package main

import (
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// The configuration file may set redact-keys, so a command that cannot read
// all of it must not print any key.
func TestUnusableConfigFileIsUsageError(t *testing.T) {
	t.Parallel()
	c := etcdtest.StartWithSecrets(t)
	backup := etcdtest.TempSnapshot(t, "a.db", etcdtest.Database{})
	otherBackup := etcdtest.TempSnapshot(t, "b.db", etcdtest.Database{})
	file := func(content string) string { return "PARALLAX_CONFIG=" + testutil.WriteFile(t, "config.yaml", content) }
	for name, variable := range map[string]string{
		"missing file":        "PARALLAX_CONFIG=" + filepath.Join(t.TempDir(), "missing.yaml"),
		"syntax error":        file("redact-keys: [/app/\n"),
		"second document":     file("log-level: info\n---\nredact-keys: [/app/]\n"),
		"duplicate option":    file("redact-keys: [/other/]\nredact-keys: [/app/]\n"),
		"unknown option":      file("log-level: info\nhide-keys: [/app/]\n"),
		"misspelled variable": "PARALLAX_CONFGI=" + testutil.WriteFile(t, "config.yaml", "redact-keys: [/app/]\n"),
	} {
		for _, args := range [][]string{
			{"check", "--endpoints=" + c.URLs()[0]},
			{"check-snapshot", backup, otherBackup},
			dryRunArgs(t, c, "3"),
		} {
			var stdout strings.Builder
			code := command.Run(t.Context(), args, []string{variable}, &stdout, io.Discard)
			if code != cli.ExitUsage || stdout.Len() > 0 {
				t.Errorf("%s: %s: exit code %d with %d bytes of output, want %d and none", name, args[0], code,
					stdout.Len(), cli.ExitUsage)
			}
		}
	}
}

func TestRepairRedactsKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var output testutil.LogBuffer
		environ := []string{"PARALLAX_REDACT_KEYS=/registry/"}
		code := runWithFakes(t, dryRunArgs(t, startRepairableHostileCluster(t), "3"), environ, &output)
		got := output.String()
		assert.Equal(t, command.ExitOK, code, got)
		assert.Contains(t, got, "/registry/")
		assert.NotContains(t, got, "configmaps", "the key's name must be redacted")
		assert.NotContains(t, got, "minority", "the key's value must be redacted")
	})
}

func TestRedactKeysMeansTheSameInAllCommands(t *testing.T) {
	file := "PARALLAX_CONFIG=" + testutil.WriteFile(t, "config.yaml", `redact-keys: ["base64:L2EsYi8=", '/"c"/']`)
	for _, tt := range []struct {
		name          string
		args, environ []string
		prefixes      []string
	}{
		{"base64", []string{"--redact-keys=base64:L2FwcC8="}, nil, []string{"/app/"}},
		{"binary", nil, []string{"PARALLAX_REDACT_KEYS=base64:AP8="}, []string{"\x00\xff"}},
		{"space after comma", []string{"--redact-keys=/a/, /b/"}, nil, []string{"/a/", "/b/"}},
		{"repeated flag", []string{"--redact-keys=/a/", "--redact-keys=/b/"}, nil, []string{"/a/", "/b/"}},
		{"comma and quotes in file", nil, []string{file}, []string{"/a,b/", `/"c"/`}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			serveFlags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
			config.RegisterFlags(serveFlags)
			require.NoError(t, serveFlags.Parse(tt.args))
			cfg, err := config.Load(serveFlags, tt.environ)
			require.NoError(t, err)
			if !slices.Equal(cfg.RedactKeys, tt.prefixes) {
				t.Errorf("serve: prefixes = %q, want %q", cfg.RedactKeys, tt.prefixes)
			}

			var (
				redaction cli.RedactionFlags
				target    etcdclient.Target
			)
			checkFlags := pflag.NewFlagSet("check", pflag.ContinueOnError)
			redaction.AddFlags(checkFlags)
			target.AddFlags(checkFlags, etcdclient.System{Environ: tt.environ, RootDir: t.TempDir()})
			require.NoError(t, checkFlags.Parse(tt.args))
			require.NoError(t, target.LoadConnectionSettings())
			_, redactor, err := redaction.NewRedactor()
			require.NoError(t, err)
			for _, prefix := range tt.prefixes {
				if visible, _, _ := strings.Cut(redactor.Key(prefix+"name", 0), "<redacted"); visible != prefix {
					t.Errorf("check: visible part of the key = %q, want %q", visible, prefix)
				}
			}
			if line := target.PortableCommandLine(nil, "check"); !strings.Contains(line, "--redact-keys=") {
				t.Errorf("the command for another host does not redact keys: %s", line)
			}
		})
	}
}
