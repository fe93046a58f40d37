package tlsreload

import (
	"crypto"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func parseLeaf(t *testing.T, p pemKeyPair) *x509.Certificate {
	t.Helper()
	block, _ := pem.Decode(p.cert)
	c, err := x509.ParseCertificate(block.Bytes)
	require.NoError(t, err)
	return c
}

// createCRL returns a DER-encoded list that revokes the given certificates.
// Like kubeadm's CAs, the CA certificate does not have the cRLSign key usage.
func (ca *testCA) createCRL(t *testing.T, nextUpdate time.Time, revoked ...pemKeyPair) []byte {
	t.Helper()
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now().Add(-time.Hour), NextUpdate: nextUpdate}
	for _, p := range revoked {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: parseLeaf(t, p).SerialNumber, RevocationTime: time.Now()})
	}
	issuer := *ca.Leaf
	issuer.KeyUsage |= x509.KeyUsageCRLSign
	der, err := x509.CreateRevocationList(rand.Reader, list, &issuer, ca.PrivateKey.(crypto.Signer))
	require.NoError(t, err)
	return der
}

func crlToPEM(der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der}) }

// A client must be rejected if its certificate or its intermediate CA is
// revoked, even when it resumes a session. Other clients must be accepted,
// including one whose certificate has the same serial number but a different
// issuer.
func TestCRL_RejectsRevokedClients(t *testing.T) {
	ca, otherCA := newTestCA(t, "ca"), newTestCA(t, "other")
	alice, bob := ca.issuePEM(t, nil, "alice"), ca.issuePEM(t, nil, "bob")
	useSerialOfAlice := func(c *x509.Certificate) { c.SerialNumber = parseLeaf(t, alice).SerialNumber }
	sameSerial := otherCA.issuePEM(t, useSerialOfAlice, "same serial")

	// Carol's certificate is issued by an intermediate CA.
	intermediate := ca.issuePEM(t, testutil.AsCA, "intermediate")
	intermediateKeyPair, err := tls.X509KeyPair(intermediate.cert, intermediate.key)
	require.NoError(t, err)
	intermediateCA := *ca.CA
	intermediateCA.Certificate = intermediateKeyPair
	carol := (&testCA{CA: &intermediateCA}).issuePEM(t, nil, "carol")
	carol.cert = append(carol.cert, intermediate.cert...)

	tomorrow := time.Now().Add(24 * time.Hour)
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax", "127.0.0.1"), append(otherCA.pem, ca.pem...))
	crlPath := filepath.Join(t.TempDir(), "crl")
	for encoding, content := range map[string][]byte{
		"DER": ca.createCRL(t, tomorrow, alice, intermediate),
		// The second list has expired, but must still be enforced.
		"PEM": append(crlToPEM(otherCA.createCRL(t, tomorrow)),
			crlToPEM(ca.createCRL(t, time.Now().Add(-time.Minute), alice, intermediate))...),
	} {
		mustWriteFile(t, crlPath, crlToPEM(ca.createCRL(t, tomorrow)))
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: crlPath,
		})
		require.NoError(t, err)
		address := startEchoServer(t, func() *tls.Config {
			config := server.Config().Clone()
			config.SetSessionTicketKeys([][32]byte{{1}}) // so that sessions outlive the reload
			return config
		})
		configs := map[string]*tls.Config{}
		clients := map[string]pemKeyPair{"alice": alice, "bob": bob, "same serial": sameSerial, "carol": carol}
		for name, p := range clients {
			clientVolume := newSecretVolume(t, p, ca.pem)
			client, err := NewClient(ClientOptions{
				CACert: clientVolume.caPath(), Cert: clientVolume.certPath(), Key: clientVolume.keyPath(),
			})
			require.NoError(t, err)
			configs[name] = client.Config("127.0.0.1")
			configs[name].ClientSessionCache = tls.NewLRUClientSessionCache(1)
			_, err = dialAndPing(t, address, configs[name])
			checkError(t, err, "")
		}
		mustWriteFile(t, crlPath, content)
		mustReload(t, server, true)
		for name, want := range map[string]string{"alice": "bad certificate", "bob": "", "same serial": "",
			"carol": "bad certificate"} {
			for i := range 2 {
				c, err := dialAndPing(t, address, configs[name])
				if (err == nil) != (want == "") {
					t.Errorf("%s, %s: %v, want %q", encoding, name, err, want)
				}
				if err == nil && c.ConnectionState().DidResume != (i == 0) {
					t.Errorf("%s, %s, connection %d: resumed: %v", encoding, name, i, c.ConnectionState().DidResume)
				}
				configs[name].ClientSessionCache = nil // the next attempt makes a full handshake
			}
		}
	}
}

func TestNewServer_RejectsUnusableCRL(t *testing.T) {
	ca, otherCA := newTestCA(t, "ca"), newTestCA(t, "ca") // two CAs with the same name
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
	tomorrow := time.Now().Add(24 * time.Hour)
	validCRL := crlToPEM(ca.createCRL(t, tomorrow))
	for content, want := range map[string]string{
		string(validCRL): "",
		string(crlToPEM(otherCA.createCRL(t, tomorrow))): "is not signed by any CA in " + volume.caPath(),
		string(validCRL[:len(validCRL)-30]):              "is truncated or corrupt",
		string(ca.pem):                                   "does not contain a revocation list",
		"":                                               "or in PEM format",
		string(validCRL) + string(crlToPEM([]byte("no"))): "or in PEM format",
	} {
		crlPath := filepath.Join(t.TempDir(), "crl")
		mustWriteFile(t, crlPath, []byte(content))
		_, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: crlPath,
		})
		checkError(t, err, want)
	}
	_, err := NewServer(ServerOptions{
		CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: "/none",
	})
	checkError(t, err, "revocation list file /none does not exist")
}

func TestNewServer_RejectsCorruptCRLBeforeValidCRL(t *testing.T) {
	ca := newTestCA(t, "ca")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
	validCRL := string(crlToPEM(ca.createCRL(t, time.Now().Add(24*time.Hour))))
	for name, corruptCRL := range map[string]string{
		"invalid base64": "-----BEGIN X509 CRL-----\n!!!!\n-----END X509 CRL-----\n",
		"lost dash":      validCRL[1:],
		"no end line":    "-----BEGIN X509 CRL-----\nAAAA\n",
	} {
		t.Run(name, func(t *testing.T) {
			crlPath := filepath.Join(t.TempDir(), "crl")
			mustWriteFile(t, crlPath, []byte(corruptCRL+validCRL))

			_, err := NewServer(ServerOptions{
				CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
				CRLFile: crlPath,
			})
			require.ErrorContains(t, err, "is truncated or corrupt")
		})
	}
}

func TestWatcher_LogsExpiredCRLOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newTestCA(t, "ca")
		volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
		crlPath := filepath.Join(t.TempDir(), "crl")
		mustWriteFile(t, crlPath, ca.createCRL(t, time.Now().Add(time.Minute)))
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: crlPath,
		})
		require.NoError(t, err)
		_, log := startWatcher(t, server, 0)
		log.expectNewLines(t)
		advancePolls(20)
		log.expectNewLines(t, "the revocation list has expired")
	})
}

// Certificates and CRLs come from different sources. A renewed certificate and
// CA must be loaded even if the CRL is unusable or is not signed by the new CA,
// and revoked clients must stay revoked.
func TestReload_RenewsCertificatesDespiteUnusableCRL(t *testing.T) {
	tomorrow := time.Now().Add(24 * time.Hour)
	for name, breakCRL := range map[string]func(t *testing.T, crlPath string){
		"damaged": func(t *testing.T, crlPath string) { mustWriteFile(t, crlPath, []byte("-----BEGIN X509 CRL-----")) },
		"empty":   func(t *testing.T, crlPath string) { mustWriteFile(t, crlPath, nil) },
		"deleted": func(t *testing.T, crlPath string) {
			require.NoError(t, os.Remove(crlPath))
		},
		"signed by the old CA": func(*testing.T, string) {},
	} {
		t.Run(name, func(t *testing.T) {
			ca, newCA := newTestCA(t, "ca"), newTestCA(t, "next")
			alice := ca.issuePEM(t, nil, "alice")
			volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax 1", "127.0.0.1"), ca.pem)
			crlPath := filepath.Join(t.TempDir(), "crl")
			validCRL := ca.createCRL(t, tomorrow, alice)
			mustWriteFile(t, crlPath, validCRL)
			server, err := NewServer(ServerOptions{
				CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
				CRLFile: crlPath,
			})
			require.NoError(t, err)
			checkReload := func(wantChanged bool, wantErr, wantCN string) {
				t.Helper()
				got, err := server.Reload()
				checkError(t, err, wantErr)
				leaf, parseErr := x509.ParseCertificate(server.Config().Certificates[0].Certificate[0])
				require.NoError(t, parseErr)
				assert.Equal(t, wantChanged, got, "whether Reload reports a change")
				assert.Equal(t, wantCN, leaf.Subject.CommonName, "the certificate in use")
				checkError(t, server.Config().VerifyConnection(
					tls.ConnectionState{PeerCertificates: []*x509.Certificate{parseLeaf(t, alice)}}),
					"has been revoked")
				if server.Expiry().CRL.IsZero() {
					t.Error("no CRL is being enforced")
				}
			}
			breakCRL(t, crlPath)
			if name != "signed by the old CA" {
				checkReload(false, "revocation list", "parallax 1")
			}
			volume.replaceFiles(t, newCA.issuePEM(t, nil, "parallax 2", "127.0.0.1"), newCA.pem)
			checkReload(true, "revocation list", "parallax 2")
			checkReload(false, "revocation list", "parallax 2") // the error persists until it is fixed
			volume.replaceFiles(t, newCA.issuePEM(t, nil, "parallax 3", "127.0.0.1"), append(ca.pem, newCA.pem...))
			mustWriteFile(t, crlPath, validCRL)
			checkReload(true, "", "parallax 3")
			checkReload(false, "", "parallax 3")
		})
	}
}

// A CRL is typically reissued daily with the same entries. That must not count
// as a change, which would invalidate session tickets and be logged.
func TestReload_KeepsConfigForEquivalentCRL(t *testing.T) {
	ca := newTestCA(t, "ca")
	alice := ca.issuePEM(t, nil, "alice")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
	crlPath := filepath.Join(t.TempDir(), "crl")
	soon, later := time.Now().Add(time.Hour).Truncate(time.Second), time.Now().Add(24*time.Hour).Truncate(time.Second)
	mustWriteFile(t, crlPath, ca.createCRL(t, soon, alice))
	server, err := NewServer(ServerOptions{
		CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: crlPath,
	})
	require.NoError(t, err)
	old := server.Config()
	mustWriteFile(t, crlPath, nil)
	if _, err := server.Reload(); err == nil {
		t.Error("an empty file was accepted as a CRL")
	}
	mustWriteFile(t, crlPath, ca.createCRL(t, later, alice))
	mustReload(t, server, false)
	if server.Config() != old || !server.Expiry().CRL.Equal(later) {
		t.Errorf("want the same config and a new CRL expiry; got expiry %v, want %v", server.Expiry().CRL, later)
	}
}

func TestWatcher_LogsPathOfUnusableCRL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newTestCA(t, "ca")
		volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
		crlPath := filepath.Join(t.TempDir(), "crl")
		mustWriteFile(t, crlPath, ca.createCRL(t, time.Now().Add(24*time.Hour)))
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(), CRLFile: crlPath,
		})
		require.NoError(t, err)
		_, log := startWatcher(t, server, 0)
		mustWriteFile(t, crlPath, nil)
		advancePolls(3)
		log.expectNewLines(t, "revocation list "+crlPath)
		volume.replaceFiles(t, ca.issuePEM(t, nil, "parallax"), ca.pem)
		advancePolls(3)
		log.expectNewLines(t, "reloaded TLS certificate files")
	})
}
