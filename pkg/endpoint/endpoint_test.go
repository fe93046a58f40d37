package endpoint

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestParse_NormalizesValidAddresses(t *testing.T) {
	for _, tt := range []struct {
		kind            Kind
		text            string
		scheme, address string
		host            string // the expected result of Host
	}{
		{Server, "http://127.0.0.1:2379", "http", "127.0.0.1:2379", "127.0.0.1"},
		{Server, "http://127.0.0.1:2379/", "http", "127.0.0.1:2379", "127.0.0.1"},
		{Server, " HTTPS://Etcd-0.Example.org:02379 ", "https", "etcd-0.example.org:2379", "etcd-0.example.org"},
		{Server, "https://etcd-0.example.org.:2379", "https", "etcd-0.example.org.:2379", "etcd-0.example.org"},
		{Server, "unixhost:2379", "", "unixhost:2379", "unixhost"},
		{Server, "localhost:2379", "", "localhost:2379", "localhost"},
		{Server, "https://[0::1]:2379", "https", "[::1]:2379", "::1"},
		{Server, "https://[::ffff:10.0.0.1]:2379", "https", "10.0.0.1:2379", "10.0.0.1"},
		{Server, "https://[FE80::1%25eth0]:2379", "https", "[fe80::1%eth0]:2379", "fe80::1"},
		{Server, "[fe80::1%Eth0]:2379", "", "[fe80::1%Eth0]:2379", "fe80::1"},
		{Server, "http://[fe80::1%25]:2379", "http", "[fe80::1%25]:2379", "fe80::1"},
		{Server, "unix:///run/etcd.sock", "unix", "/run/etcd.sock", "localhost"},
		{ClientListener, "https://0.0.0.0:0", "https", "0.0.0.0:0", "0.0.0.0"},
		{ClientListener, "http://[fe80::1%25lo]:2379", "http", "[fe80::1%lo]:2379", "fe80::1"},
		{AdminListener, "UNIX:///run/parallax//../p@1.sock", "unix", "/run/p@1.sock", "localhost"},
		{MetricsListener, "http://LOCALHOST:1", "http", "localhost:1", "localhost"},
	} {
		e, err := Parse(tt.kind, tt.text)
		require.NoError(t, err, tt.text)
		assert.Equal(t, Endpoint{tt.scheme, tt.address}, e, tt.text)
		assert.Equal(t, tt.host, e.Host(), tt.text)
		if reparsed, err := Parse(tt.kind, e.String()); err != nil || reparsed != e {
			t.Errorf("%q: formatted as %s, which parses as %v, %v", tt.text, e, reparsed, err)
		}
	}
}

func TestParse_RejectsInvalidAddresses(t *testing.T) {
	for _, tt := range []struct {
		kind       Kind
		text, want string
	}{
		{Server, "", "is not a valid URL; use http://HOST:PORT"},
		{Server, "a", "has no port"},
		{Server, "fe80::1:2379", "has no port, or has an IPv6 address without brackets"},
		{Server, "http://a:0", "has an invalid port"},
		{Server, "http://a:65536", "has an invalid port"},
		{Server, "http://a:1/v3", "must not have a path"},
		{Server, "http://a..:1", "invalid host name"},
		{Server, "http://.:1", "invalid host name"},
		{Server, "http://[fe80::1%a!b]:1", "invalid host name"},
		{Server, "http://[fe80::1%]:1", "invalid host name"},
		{Server, "http://[fe80::1]:1", "without a network interface"},
		{ClientListener, "https://[fe80::1]:1", "as in [fe80::1%25eth0]"},
		{Server, "ftp://a:1", "an unsupported scheme"},
		{ClientListener, "127.0.0.1:1", "is not a valid URL"},
		{ClientListener, "http://example.org:1", "does not have an IP address to listen on"},
		{ClientListener, "unix://run/p", "relative socket path"},
		{ClientListener, "unix://@p", "relative socket path"},
		{ClientListener, "unixs:///run/p", "an unsupported scheme"},
		{ClientListener, "unix:///run/", "is a directory"},
		{ClientListener, "unix:///run/p%41?x", "must not contain ?, # or %"},
		{ClientListener, "unix:///run/\x00p", "control characters"},
		{ClientListener, "unix:///" + strings.Repeat("x", 107), "path of 108 bytes"},
		{ClientListener, "passthrough://127.0.0.1:1", "an unsupported scheme"},
		{AdminListener, "https://127.0.0.1:1", "an unsupported scheme"},
		{AdminListener, "http://0.0.0.0:1", "is not a loopback address"},
		{AdminListener, "http://[::]:1", "is not a loopback address"},
		{AdminListener, "http://10.0.0.1:1", "is not a loopback address"},
		{AdminListener, "http://node-1.example:1", "is not a loopback address"},
		{MetricsListener, "https://0.0.0.0:1", "an unsupported scheme"},
		{MetricsListener, "unix:///run/p", "an unsupported scheme"},
	} {
		if e, err := Parse(tt.kind, tt.text); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%q: got %v, %v; want %q", tt.text, e, err, tt.want)
		}
	}
}

func TestParseList_RemovesDuplicates(t *testing.T) {
	list, err := ParseList(Server, []string{"a:1", " http://A:1/", "b:1", "a:1", "https://a:1", "b:1"})
	want := []Endpoint{{"http", "a:1"}, {"", "b:1"}}
	assert.Equal(t, want, list)
	require.Error(t, err, "the schemes conflict")
	assert.Regexp(t, `^"https://a:1" and "http://a:1" are the same address`, err.Error())
	list = WithDefaultScheme(list, true)
	if list[0].UsesTLS() || !list[1].UsesTLS() {
		t.Errorf("WithDefaultScheme() = %v, want https only for the bare address", list)
	}
	ephemeral, _ := ParseList(ClientListener, []string{"http://127.0.0.1:0", "http://127.0.0.1:0"})
	if len(ephemeral) != 2 {
		t.Errorf("ParseList() = %v, want both listeners on port 0", ephemeral)
	}
}

// The confidentiality guarantee also covers a password that contains a comma,
// and is therefore split across list elements.
func TestParseList_ErrorsNeverContainPassword(t *testing.T) {
	for _, text := range []string{
		"http://root:sesame@a:2379", "http://root:sesame@a:bad", "ftp://root:sesame@a:1", "root:sesame@a:2379",
		"http://root:pa@sesame@a:2379",
		"http://root:pa/sesame@a:2379", "http://root:pa?sesame@a:2379", "http://root:sesame%zz@a:2379",
		"http://a:2379?password=sesame",
		"http://a:2379/#sesame", "unix://root:sesame@host/run/x", "unix:root:sesame@x", "http://root:pa,sesame@a:2379",
		"http://root:pa,sesame,@a:1",
		"unix:///run/p http://root:sesame@a:1",
	} {
		for _, kind := range []Kind{Server, ClientListener, AdminListener, MetricsListener} {
			if _, err := ParseList(kind, strings.Split(text, ",")); err == nil ||
				strings.Contains(err.Error(), "sesame") {
				t.Errorf("%q: got %v, want an error without the password", text, err)
			}
		}
	}
}

// FuzzParse checks that every accepted address has a host, and that its URL
// parses to the same endpoint.
func FuzzParse(f *testing.F) {
	for _, seed := range []string{"http://a:1/", "[fe80::1%25lo]:2379", "unix:///run/p", "http://[::]:0",
		"https://[::ffff:1.2.3.4]:1", "http://u:p@a:1", "unix:///."} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		for _, kind := range []Kind{Server, ClientListener, AdminListener, MetricsListener} {
			e, err := Parse(kind, text)
			if err != nil {
				continue
			}
			if reparsed, err := Parse(kind, e.String()); err != nil || reparsed != e {
				t.Errorf("%q parses as %+v, but its URL %s parses as %+v, %v", text, e, e, reparsed, err)
			}
			if e.Host() == "" {
				t.Errorf("%q has no host", text)
			}
		}
	})
}
