package tlsreload

import (
	"crypto/x509"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func toUTF16(text string) string {
	return testutil.Must(unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text))
}

func poolOf(bundle string) *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM([]byte(bundle))
	return pool
}

func TestNewServer_ReadsFilesAsEditorsSaveThem(t *testing.T) {
	ca, other, disabled := newTestCA(t, "ca"), newTestCA(t, "other"), newTestCA(t, "disabled")
	pair := ca.issuePEM(t, nil, "parallax")
	comment := regexp.MustCompile(`(?m)^(.)`).ReplaceAllString(string(disabled.pem), "# $1")
	for name, join := range map[string]func(a, b string) string{
		"clean":             func(a, b string) string { return a + b },
		"CRLF":              func(a, b string) string { return strings.ReplaceAll(a+b, "\n", "\r\n") },
		"text between":      func(a, b string) string { return "First\n-----\n" + a + "\nsubject=CN = b\n" + b },
		"commented out":     func(a, b string) string { return comment + a + b },
		"BOM":               func(a, b string) string { return "\ufeff" + a + b },
		"BOM in both parts": func(a, b string) string { return "\ufeff" + a + "\ufeff" + b },
		"UTF-16":            func(a, b string) string { return toUTF16(a + b) },
	} {
		t.Run(name, func(t *testing.T) {
			server, err := NewServer(ServerOptions{
				CertFile:      testutil.WriteFile(t, "tls.crt", join(string(pair.cert), string(ca.pem))),
				KeyFile:       testutil.WriteFile(t, "tls.key", join(string(pair.key), "")),
				TrustedCAFile: testutil.WriteFile(t, "ca.crt", join(string(ca.pem), string(other.pem))),
			})
			require.NoError(t, err)
			assert.True(t, poolOf(string(ca.pem)+string(other.pem)).Equal(server.Config().ClientCAs))
			assert.Len(t, server.Config().Certificates[0].Certificate, 2)
		})
	}
}

func TestReload_KeepsOldBundleIfBlockIsDamaged(t *testing.T) {
	ca := newTestCA(t, "ca")
	a, b, c := string(ca.pem), string(newTestCA(t, "b").pem), string(newTestCA(t, "c").pem)
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), []byte(a+b+c))
	server, err := NewServer(ServerOptions{
		CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
	})
	require.NoError(t, err)

	const corrupt = "is truncated or corrupt at PEM block 2;"
	for name, tt := range map[string]struct{ block, want string }{
		"no final line break":     {strings.TrimSpace(b), corrupt},
		"lost character":          {b[:40] + b[41:], corrupt},
		"lost dash in first line": {b[1:], corrupt},
		"lost dash in last line":  {strings.Replace(b, "-END", "END", 1), corrupt},
		"first line is a comment": {"#" + b, corrupt},
		"indented":                {"  " + b, corrupt},
		"appended in UTF-16":      {toUTF16(b) + "\n", corrupt},
		"OpenSSL's trust format":  {strings.ReplaceAll(b, " CERT", " TRUSTED CERT"), `type "TRUSTED CERTIFICATE"`},
	} {
		t.Run(name, func(t *testing.T) {
			mustWriteFile(t, volume.caPath(), []byte(a+tt.block+c))
			_, err := server.Reload()
			require.ErrorContains(t, err, tt.want)
			assert.True(t, poolOf(a+b+c).Equal(server.Config().ClientCAs))
		})
	}
}
