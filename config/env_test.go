package config

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/require"
)

// An unknown variable causes a warning, or an error if it looks like a
// misspelled option, which may have been meant to restrict access. The
// variables that Kubernetes injects for a Service are ignored.
func TestLoad_HandlesUnknownEnvVars(t *testing.T) {
	got, err := loadArgs(t, nil, []string{
		"PARALLAX_SERVICE_HOST=10.0.0.1", "PARALLAX_SERVICE_PORT=2379", "PARALLAX_SERVICE_PORT_ADMIN=23791",
		"PARALLAX_PORT=tcp://10.0.0.1:2379",
		"PARALLAX_PORT_2379_TCP=tcp://10.0.0.1:2379", "PARALLAX_PORT_2379_TCP_ADDR=10.0.0.1",
		"PARALLAX_PORT_2379_TCP_PORT=2379", "PARALLAX_PORT_2379_TCP_PROTO=tcp",
		"PARALLAX_CLIENT_SERVICE_HOST=10.0.0.1", "PARALLAX_CLIENT_PORT_2379_TCP=tcp://10.0.0.1:2379",
		"PARALLAX_COLOR=red",
	})
	require.NoError(t, err)
	if diff := cmp.Diff([]string{"ignoring the unknown environment variable PARALLAX_COLOR; see \"parallax " +
		"serve --help\" for the available options"},
		got.Warnings); diff != "" {
		t.Errorf("warnings (-want +got):\n%s", diff)
	}
	_, err = loadArgs(t, nil, []string{"PARALLAX_CLIENT_CERT_ALLOWED_CNS=root:hunter2"})
	checkValidationErrors(t, err, "no file",
		"PARALLAX_CLIENT_CERT_ALLOWED_CNS: unknown environment variable; did you mean "+
			"PARALLAX_CLIENT_CERT_ALLOWED_CN?")
}

func TestLoad_UnknownEnvVarIsFatalOnlyIfItResemblesOption(t *testing.T) {
	for name, wantErr := range map[string]bool{
		"PARALLAX_TEST":       false, // two edits from PARALLAX_CERT
		"PARALLAX_PERF":       false,
		"PARALLAX_CERTS":      true,
		"PARALLAX_CONFGI":     true,
		"PARALLAX_REDACT":     true,
		"PARALLAX_REDACT_KEY": true,
	} {
		cfg, err := loadArgs(t, nil, []string{name + "=1"})
		if (err != nil) != wantErr {
			t.Errorf("%s: error = %v, want error: %t", name, err, wantErr)
		}
		if err == nil && len(cfg.Warnings) != 1 {
			t.Errorf("%s: warnings = %q, want one", name, cfg.Warnings)
		}
	}
}
