package tlsreload

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"time"
)

// A revokedSet contains revoked certificates. Its keys come from revocationKey.
type revokedSet map[string]struct{}

// revocationKey identifies a certificate by its issuer and serial number. etcd
// compares only the serial number, but two CAs may issue the same one.
func revocationKey(rawIssuer, serial []byte) string {
	return string(serial) + "\x00" + string(rawIssuer)
}

// verifyConnection returns an error if any certificate that the client
// presented, or any certificate in its verified chains, is revoked. That
// includes intermediate CAs.
func (r revokedSet) verifyConnection(state tls.ConnectionState) error {
	if len(r) == 0 {
		return nil
	}

	// etcd checks every certificate that the client presents, even outside a verified chain, so do
	// the same. Clone before appending, because crypto/tls owns VerifiedChains.
	for _, chain := range append(slices.Clone(state.VerifiedChains), state.PeerCertificates) {
		for _, cert := range chain {
			if _, isRevoked := r[revocationKey(cert.RawIssuer, cert.SerialNumber.Bytes())]; isRevoked {
				return fmt.Errorf("certificate %x (%s) in the client's certificate chain has been revoked",
					cert.SerialNumber, cert.Subject)
			}
		}
	}
	return nil
}

// parseCRL returns the certificates that are revoked by the content of a CRL
// file, and the earliest NextUpdate of the lists in it. The paths are used in
// error messages.
//
// Every list must be signed by one of cas. A list from another CA would have no
// effect, and the operator would not notice the mistake.
func parseCRL(path string, content []byte, caPath string, cas []*x509.Certificate) (revokedSet, time.Time, error) {
	derLists, err := splitCRLFile(path, content)
	if err != nil {
		return nil, time.Time{}, err
	}

	revoked := revokedSet{}
	var expiresAt time.Time
	for _, der := range derLists {
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return nil, time.Time{}, fmt.Errorf("cannot parse revocation list %s: %w; the file must be in DER "+
				"format, or in PEM format with an \"X509 CRL\" block", path, err)
		}

		// CheckSignatureFrom cannot be used, because it requires the CA to have
		// the cRLSign key usage. Many CAs, including kubeadm's, do not have it.
		issuerIndex := slices.IndexFunc(cas, func(ca *x509.Certificate) bool {
			return ca.CheckSignature(list.SignatureAlgorithm, list.RawTBSRevocationList, list.Signature) == nil
		})
		if issuerIndex < 0 {
			return nil, time.Time{}, fmt.Errorf("revocation list %s was issued by %s and is not signed by any CA "+
				"in %s; use a list from the CA that issues your client certificates, or add its issuer to "+
				"the CA file", path, list.Issuer, caPath)
		}

		for _, entry := range list.RevokedCertificateEntries {
			revoked[revocationKey(cas[issuerIndex].RawSubject, entry.SerialNumber.Bytes())] = struct{}{}
		}
		expiresAt = earliestNonZero(expiresAt, list.NextUpdate)
	}
	return revoked, expiresAt, nil
}

// splitCRLFile returns the DER encoding of each list in the content of a CRL
// file. The file contains either PEM blocks or, as with etcd, one list in DER.
func splitCRLFile(path string, content []byte) ([][]byte, error) {
	if !bytes.Contains(content, []byte("-----BEGIN ")) {
		return [][]byte{content}, nil
	}

	derLists, err := splitPEM(content, "X509 CRL")
	if err != nil {
		return nil, fmt.Errorf("revocation list %s %w", path, err)
	}
	if len(derLists) == 0 {
		return nil, fmt.Errorf("%s does not contain a revocation list; the file must be in DER format, or in PEM "+
			"format with an \"X509 CRL\" block", path)
	}
	return derLists, nil
}
