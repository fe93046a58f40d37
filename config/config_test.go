package config

import (
	"bytes"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"pgregory.net/rapid"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// optionValueGenerator generates values for option, including strings that have
// a special meaning in YAML.
func optionValueGenerator(option *pflag.Flag) *rapid.Generator[string] {
	trickyStrings := rapid.OneOf(
		rapid.SampledFrom([]string{"true", "null", "~", "0x1F", "1e3", "2026-01-02", "# a", "- a",
			"a: b", "é", "yes", "", "*a", "!b", "'", `"`, "<<", " a "}),
		rapid.StringMatching(`[ -~]{0,20}`))
	typeName := option.Value.Type()
	switch {
	case strings.Contains(typeName, "|"):
		return rapid.SampledFrom(strings.Split(typeName, "|"))
	case typeName == "file", typeName == "directory", typeName == "name":
		return trickyStrings.Filter(func(s string) bool { return checkText(s) == nil })
	case typeName == "number": // the options differ in range, and some accept only integers
		return rapid.StringMatching(`[01]|[1-9][0-9]{0,5}|0\.[0-9]{1,6}|1e-7`).Filter(func(s string) bool {
			return option.Value.Set(s) == nil
		})
	}
	return map[string]*rapid.Generator[string]{
		"bool":     rapid.SampledFrom([]string{"true", "false", "1", "F"}),
		"duration": rapid.StringMatching(`[1-9]{1,3}ms|[1-9]s|[1-9]m[1-5]s|[1-9]m|10m0s`),
		"size":     rapid.StringMatching(`[1-9][0-9]{0,8}|[1-9][0-9]{0,2}(B|KiB|MiB|GiB)|[1-9] MiB`),
		"mode":     rapid.StringMatching(`0?[0-7]{3}|0o660|0`),
		"urls": rapid.StringMatching(
			`(http://(127\.0\.0\.1|\[::1\]|localhost):1[0-9]{3}, https?://127\.0\.0\.1:2[0-9]{3})?`,
		).Filter(func(s string) bool { return option.Value.Set(s) == nil }), // not every listener accepts https
		"name[:password]": rapid.StringMatching(`[a-z0-9]{1,9}`),
		"token":           rapid.StringMatching(`any|[0-9a-f]{12}|[0-9]{12}|[0-9]{10}e1`),
		"password":        rapid.StringMatching(`[ -~]{1,9}`),
		"hosts":           rapid.StringMatching(`\*|[a-z]{1,5}\.prod(,::1)?`),
		"names":           rapid.StringMatching(`(a[ !-+\--~]{0,9}z,)?[0-9~#-&][0-9~#-&']{0,8}`),
		"prefixes":        rapid.StringMatching(`/[a-z:#]{0,9}/(,[A-Z]{1,5}/)?`),
	}[typeName]
}

// readFileOnly loads a configuration file without checking the constraints
// between options.
func readFileOnly(path string) (*Config, ValidationErrors) {
	l := newLoader()
	l.readFile(path)
	return l.Config, l.errs
}

// For any option values, the output of "config print" loads to the same
// configuration.
func TestConfig_PrintRoundTrips(t *testing.T) {
	path := filepath.Join(t.TempDir(), "p.yaml")
	rapid.Check(t, func(rt *rapid.T) {
		want := Default()
		want.flagSet().VisitAll(func(option *pflag.Flag) {
			isPrinted := option.Name != configFileOption && option.Name != passwordOption
			if isPrinted && rapid.Bool().Draw(rt, option.Name+" is set") {
				if err := option.Value.Set(optionValueGenerator(option).Draw(rt, option.Name)); err != nil {
					rt.Fatalf("%s: %v", option.Name, err)
				}
			}
		})
		checkPrintRoundTrip(rt, path, want)
	})
}

// checkPrintRoundTrip prints want to the file at path, and checks that the file
// loads to the same configuration.
func checkPrintRoundTrip(t rapid.TB, path string, want *Config) {
	var printed bytes.Buffer
	require.NoError(t, want.Print(&printed))
	require.NoError(t, os.WriteFile(path, printed.Bytes(), 0o600))
	got, errs := readFileOnly(path)
	if len(errs) > 0 {
		t.Fatalf("%v\n%s", errs, &printed)
	}
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		t.Fatalf("(-printed +loaded):\n%s\n%s", diff, &printed)
	}
}

// Each option changes only the field of the same name, and each field except
// Warnings has an option.
func TestConfig_OptionsAndFieldsCorrespond(t *testing.T) {
	defaults, fields := reflect.ValueOf(Default()).Elem(), reflect.TypeFor[Config]()
	hasOption := map[string]bool{"Warnings": true}
	Default().flagSet().VisitAll(func(option *pflag.Flag) {
		cfg := Default()
		for i := 0; reflect.DeepEqual(cfg, Default()); i++ {
			if i == 100 {
				t.Fatalf("--%s: no generated value changes the configuration", option.Name)
			}
			// The loop continues if the value is invalid or equals the default.
			_ = cfg.flagSet().Lookup(option.Name).Value.Set(optionValueGenerator(option).Example(i))
		}
		for i := range fields.NumField() {
			name := fields.Field(i).Name
			if reflect.DeepEqual(reflect.ValueOf(cfg).Elem().Field(i).Interface(), defaults.Field(i).Interface()) {
				continue
			}
			hasOption[name] = true
			if !strings.HasPrefix(strings.ToLower(name), strings.ReplaceAll(option.Name, "-", "")) {
				t.Errorf("--%s changes the unrelated field %s", option.Name, name)
			}
		}
	})
	for i := range fields.NumField() {
		if name := fields.Field(i).Name; !hasOption[name] {
			t.Errorf("Config.%s has no option", name)
		}
	}
}

// FuzzFile checks that no configuration file makes the loader panic or hang,
// and that a valid file survives being printed and loaded again.
func FuzzFile(f *testing.F) {
	for _, seed := range []string{
		"", "{}", "endpoints: [a:1, 'http://b:2']\nshutdown-timeout: 3s\n", "a: &a [*a]\n", "? [a]\n: b\n",
		"shadow: yes\n", "--- !!map {}\n...\n",
		"scan-max-bytes-per-second: 0x10\n", "log-level: |\n  info\n", "\ufeffshadow: true\n",
		"%YAML 1.1\n---\nshadow: true\n", "[[[[[[[[[[[[[[[[[[[[[[[[[", "shadow-max-reads-per-second: .inf\n",
		"divergence-log: \"\\x00\"\n",
		"listen-client-urls: [unix:///run/p.sock, 'https://[::1]:1']\nunix-socket-mode: 0660\n",
		"tls-min-version: TLS1.3\n",
		"client-cert-allowed-cn: ['a,b', \" c\"]\n", "user: root\n",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		path := filepath.Join(t.TempDir(), "p.yaml")
		require.NoError(t, os.WriteFile(path, data, 0o600))
		if cfg, errs := readFileOnly(path); len(errs) == 0 {
			checkPrintRoundTrip(t, path, cfg)
		}
	})
}
