// Package servetest provides clients for a running Parallax instance, and
// validates its divergence log and its other output.
package servetest

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// NewKVClient returns a KV client with its own connection to address. The
// connection is closed when the test ends.
func NewKVClient(t *testing.T, address string) pb.KVClient {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return pb.NewKVClient(conn)
}

// httpClient has its own transport, because closing any httptest.Server also closes the idle
// connections of http.DefaultTransport. Tests that exhaust Parallax's file descriptors need to keep
// their connection, since Parallax could not accept a new one.
var httpClient = &http.Client{Transport: &http.Transport{}, Timeout: testutil.WaitTimeout}

// HTTPGet fetches url and returns the status code and body of the response. It fails the test if no
// response arrives, or if a successful response from /v1/status or /v1/log contains an invalid
// report or event.
func HTTPGet(t *testing.T, url string) (status int, body string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	require.NoError(t, err)
	response, err := httpClient.Do(request)
	require.NoError(t, err)
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	if response.StatusCode == http.StatusOK {
		switch request.URL.Path {
		case "/v1/status":
			reporttest.Decode(t, content)
		case "/v1/log":
			CheckEvents(t, string(content))
		}
	}
	return response.StatusCode, string(content)
}

// CheckEvents fails the test if a line of a divergence log is not a valid event.
func CheckEvents(t *testing.T, divergenceLog string) {
	t.Helper()
	for line := range strings.Lines(divergenceLog) {
		if _, err := ParseEvent([]byte(line)); err != nil {
			t.Errorf("invalid event: %v\n%s", err, line)
		}
	}
}

// These strings precede the address of a listener in the operational log, when
// the log is in text format.
const (
	ClientListenerLog  = `listening for clients" address=`
	AdminListenerLog   = `HTTP listener started" listener=admin address=`
	MetricsListenerLog = `HTTP listener started" listener=metrics address=`
)

// WaitForAddress waits until prefix appears in log, and returns the listener
// address that follows it.
func WaitForAddress(t *testing.T, log *testutil.LogBuffer, prefix string) string {
	t.Helper()
	log.WaitFor(t, prefix)
	_, rest, _ := strings.Cut(log.String(), prefix)
	return strings.Fields(rest)[0]
}

// HostileText contains terminal escape sequences in their 7-bit and 8-bit
// forms, a right-to-left override, and lines that end a here-document and
// imitate a repair script.
const HostileText = "\x1b[2J\u009b2J\u202e\x7f\r\nEND\nINJECTED <<'END'\n"

// CheckEscaped fails the test if output contains any part of [HostileText] that
// a terminal or a shell would act on.
func CheckEscaped(t *testing.T, name, output string) {
	t.Helper()
	isUnprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	for line := range strings.SplitSeq(output, "\n") {
		if !utf8.ValidString(line) || strings.ContainsFunc(line, isUnprintable) ||
			strings.HasPrefix(strings.TrimSpace(line), "INJECTED") {
			t.Errorf("%s: unescaped text in line %q", name, line)
			return
		}
	}
}
