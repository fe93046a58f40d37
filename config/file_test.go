package config

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLoad_RejectsMalformedConfigFile(t *testing.T) {
	for _, tt := range []struct{ name, text, want string }{
		{"empty", " \n\n",
			"FILE: the configuration file contains no options; write one \"name: value\" pair per line, or {} " +
				"to use the defaults"},
		{"only comments", "# nothing\n",
			"FILE: the configuration file contains no options; write one \"name: value\" pair per line, or {} " +
				"to use the defaults"},
		{"null", "null\n",
			"FILE: the configuration file contains no options; write one \"name: value\" pair per line, or {} " +
				"to use the defaults"},
		{"scalar document", "endpoints\n",
			"FILE: the configuration file contains no options; write one \"name: value\" pair per line, or {} " +
				"to use the defaults"},
		{"sequence document", "\n- endpoints\n",
			"FILE: the configuration file contains no options; write one \"name: value\" pair per line, or {} " +
				"to use the defaults"},
		{"mapping as value", "log-level: {a: b}\n",
			"FILE:1: log-level: expected a value of type debug|info|warn|error; set one or remove the option"},
		{"nested sequence", "endpoints: [[a:1]]\n",
			"FILE:1: endpoints: expected a value of type urls; set one or remove the option"},
		{"sequence for a scalar option", "log-level: [info]\n",
			"FILE:1: log-level: expected a value of type debug|info|warn|error; set one or remove the option"},
		{"sequence as key", "? [a]\n: b\n",
			`FILE:1: unknown option ""; see "parallax serve --help" for the available options`},
		{"merge key", "<<: {log-level: info}\n",
			`FILE:1: unknown option "<<"; see "parallax serve --help" for the available options`},
		{"syntax error", "shadow: true\nlog-level: \"info\nmax-connections: 1\n",
			"FILE: the configuration file is not valid YAML: yaml: line 4: found unexpected end of stream"},
		{"two documents", "shadow: true\n---\nshadow: false\n",
			"FILE: the configuration file contains more than one YAML document; merge them into one"},
		{"tab", "endpoints:\n\t- a:1\n",
			"FILE: the configuration file is not valid YAML: yaml: line 2: found character that cannot start any " +
				"token"},
		{"binary", "\x7fELF\x00\xff",
			"FILE: the configuration file is not valid YAML: yaml: control characters are not allowed (value: 0)"},
		{"deeply nested", "endpoints: " + strings.Repeat("[", 5000),
			"FILE: the configuration file is not valid YAML: yaml: line 2: did not find expected node content"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			path := writeConfigFile(t, tt.text)
			_, err := loadArgs(t, []string{"--config", path}, nil)
			checkValidationErrors(t, err, path, tt.want)
		})
	}
	pipe := filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, syscall.Mkfifo(pipe, 0o600))
	for path, reason := range map[string]string{
		t.TempDir(): "is a directory", pipe: "the file is a pipe that no process is writing to",
		"/dev/zero": "the file is larger than the limit of 1048576 bytes",
	} {
		_, err := loadArgs(t, []string{"--config", path}, nil)
		checkValidationErrors(t, err, path,
			"--config: cannot read the configuration file FILE: "+reason+"; check the path and its permissions")
	}
}
