package config

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// listItems holds two valid items for each list option whose items cannot contain a comma.
var listItems = map[string][]any{
	"redact-keys":         {"/app/", "/vault/"},
	"host-whitelist":      {"a.prod", "b.prod"},
	"endpoints":           {"http://a:1", "b:2"},
	"http-endpoints":      {"http://a:1", "http://b:2"},
	"listen-client-urls":  {"http://127.0.0.1:1", "http://127.0.0.1:2"},
	"listen-admin-urls":   {"http://127.0.0.1:1", "http://127.0.0.1:2"},
	"listen-metrics-urls": {"http://127.0.0.1:1", "http://127.0.0.1:2"},
}

func readYAML(t *testing.T, text string) (*Config, ValidationErrors) {
	t.Helper()
	return readFileOnly(writeConfigFile(t, text))
}

func TestLoad_ReadsEachFormOfList(t *testing.T) {
	for option, items := range listItems {
		for _, form := range []string{
			"[%s, %s]", "%s, %s", "\n- %s\n- %s", "\n- %s,%s", "|\n  %s\n\n  %s\n", "|\r\n  %s,\r\n  %s\r\n",
			"\n  %s,\n  %s", "\n- |\n  %s\n- '%s '",
		} {
			text := option + ": " + fmt.Sprintf(form, items...)
			cfg, errs := readYAML(t, text)
			assert.Empty(t, errs, text)
			assert.Equal(t, fmt.Sprintf("%s,%s", items...), cfg.flagSet().Lookup(option).Value.String(), text)
		}
	}
}

func TestLoad_NamesMistakeInList(t *testing.T) {
	for option, items := range listItems {
		for form, want := range map[string]string{
			"\n  %s\n  %s":        "with commas",
			">\n  %s\n  %s\n":     "with commas",
			"|\n  - %s\n  - %s\n": "with commas",
			"%s %s":               "with commas",
			"%s\u00a0%s":          "with commas",
			"%s;%s":               "with commas",
			"%s,%s,":              "extra comma",
			"[%s, %s, '']":        "empty entry",
			`'"%s,%s"'`:           "remove the quotes",
			"\n- “%s”\n- “%s”":    "remove the quotes",
		} {
			text := option + ": " + fmt.Sprintf(form, items...)
			_, errs := readYAML(t, text)
			assert.Contains(t, strings.Join(errs, "\n"), want, text)
		}
	}
}

func TestParseKeyPrefixes_RejectsPrefixThatWouldHideNothing(t *testing.T) {
	for _, text := range []string{"/app/ /vault/", "/app/，/vault/", "[/app/,/vault/]", "-/app/", "\ufeff/app/"} {
		_, err := ParseKeyPrefixes(text)
		assert.ErrorContains(t, err, `write the prefix as "base64:"`, text)
	}
}

func TestLoad_RejectsPathOrNameWithStrayCharacters(t *testing.T) {
	Default().flagSet().VisitAll(func(option *pflag.Flag) {
		if !slices.Contains([]string{"file", "directory", "name", "name[:password]"}, option.Value.Type()) {
			return
		}
		for value, want := range map[string]string{
			"hunter2\n": "line break", "hunter2\r": "line break", "hunter2 ": "white space",
			" hunter2": "white space", `"hunter2"`: "remove the quotes", "'hunter2'": "remove the quotes",
			"-----BEGIN PRIVATE KEY-----\nhunter2": "pass the path of a file",
		} {
			variable := envVarName(option.Name)
			_, err := loadArgs(t, nil, []string{variable + "=" + value})
			assert.Regexp(t, variable+": .*"+want, err)
			if option.Name != configFileOption { // the error for a missing file has the path
				assert.NotContains(t, fmt.Sprint(err), "hunter2")
			}
		}
	})
}

func TestLoadConnection_ReportsInvalidShadowCert(t *testing.T) {
	flags := pflag.NewFlagSet("check", pflag.ContinueOnError)
	RegisterConnectionFlags(flags)
	_, _, err := LoadConnection(flags, []string{`PARALLAX_SHADOW_CERT="a.crt"`, "PARALLAX_SHADOW_KEY=a.key"})
	assert.ErrorContains(t, err, "PARALLAX_SHADOW_CERT: the value starts with a quotation mark")
}

func TestLoad_KeepsUnusualValuesThatAreMeant(t *testing.T) {
	cfg, errs := readYAML(t, `
cluster-name: Zoë's "blue" cluster
state-dir: /srv/my state;1,2
listen-client-urls: unix:///run/my dir/a;b.sock
client-cert-allowed-cn: ["Acme, Inc.", etcd client]
redact-keys: [/o'brien/, "{tenant}:", 密钥/, "base64:L2EgYi8="]
host-whitelist: ["*", "fe80::1%eth0", a_b.prod.]
`)
	require.Empty(t, errs)
	assert.Equal(t, `Zoë's "blue" cluster`, cfg.ClusterName)
	assert.Equal(t, "/srv/my state;1,2", cfg.StateDir)
	assert.Equal(t, "[unix:///run/my dir/a;b.sock]", fmt.Sprint(cfg.ListenClientURLs))
	assert.Equal(t, []string{"Acme, Inc.", "etcd client"}, cfg.ClientCertAllowedCNs)
	assert.Equal(t, []string{"/o'brien/", "{tenant}:", "密钥/", "/a b/"}, cfg.RedactKeys)
	assert.Equal(t, []string{"*", "fe80::1%eth0", "a_b.prod."}, cfg.HostWhitelist)
}

func TestLoad_WarnsAboutCommonNameThatMayBeSeveral(t *testing.T) {
	for form, wantWarnings := range map[string]int{"[a, b]": 0, "a,b": 0, "['a,b']": 1, "\n  a\n  b": 1, "a;b": 1} {
		args := strings.Fields(httpsListenerFlag + " " + serverCertFlags + " --trusted-ca-file=ca.crt")
		cfg, err := loadArgs(t, append(args, "--config="+writeConfigFile(t, "client-cert-allowed-cn: "+form)), nil)
		require.NoError(t, err, form)
		assert.Equal(t, wantWarnings, strings.Count(fmt.Sprint(cfg.Warnings), "as one common name"), form)
	}
}

func TestLoad_FollowsAliases(t *testing.T) {
	cfg, errs := readYAML(t, "cacert: &ca ca.crt\ntrusted-ca-file: *ca\ncluster-name: &name a\n"+
		"host-whitelist: &hosts [*name, b]\nclient-cert-allowed-cn: *hosts\n")
	require.Empty(t, errs)
	assert.Equal(t, "ca.crt", cfg.TrustedCAFile)
	assert.Equal(t, []string{"a", "b"}, cfg.ClientCertAllowedCNs)

	_, errs = readYAML(t, "cluster-name: &user root:hunter2\nuser: *user\n")
	assert.ErrorContains(t, errs, "must not contain a password")
}

func TestLoad_ExplainsUnquotedStar(t *testing.T) {
	for _, form := range []string{"*", "*\n", "[*]", "\n- *\n", "*.prod\n"} {
		_, errs := readYAML(t, "host-whitelist: "+form)
		assert.ErrorContains(t, errs, "put a value that starts with * in quotes", form)
	}
}
