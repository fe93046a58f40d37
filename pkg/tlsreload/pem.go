package tlsreload

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"regexp"
	"strings"
)

var (
	// pemNoisePattern matches comment lines, with which operators disable a certificate, and the
	// byte order marks that end up inside a bundle when files from Windows are concatenated.
	pemNoisePattern = regexp.MustCompile(`(?m)^[ \t]*#.*|\x{feff}`)
	// pemMarkerPattern matches the first and the last line of a block. It also matches their dashes
	// in UTF-16, for a block that was appended to a file in another encoding.
	pemMarkerPattern = regexp.MustCompile(`-----BEGIN |-----END |-\x00-`)
)

func cleanPEM(content []byte) []byte { return pemNoisePattern.ReplaceAll(content, nil) }

// splitPEM returns the DER bytes of each block of the given type. It skips blocks of other types,
// because one file may hold both a certificate and its key. A damaged block of any type is an
// error, whose text continues a sentence that starts with the file's name.
func splitPEM(content []byte, blockType string) ([][]byte, error) {
	var blocks [][]byte
	for n, rest := 1, cleanPEM(content); pemMarkerPattern.Match(rest); n++ {
		// pem.Decode silently skips a damaged block if a valid block follows. Make sure that it has
		// consumed only one first line and one last line.
		block, remainder := pem.Decode(rest)
		consumed := rest[:len(rest)-len(remainder)]
		rest = remainder

		switch {
		case block == nil || len(pemMarkerPattern.FindAll(consumed, -1)) > 2:
			return nil, fmt.Errorf("is truncated or corrupt at PEM block %d; look for lost characters, indentation, "+
				"a missing line break after an END line, or text that is not UTF-8", n)
		case block.Type == blockType:
			blocks = append(blocks, block.Bytes)
		case strings.HasSuffix(block.Type, " "+blockType):
			// An example is OpenSSL's TRUSTED CERTIFICATE. Skipping it would lose a CA.
			return nil, fmt.Errorf("has a block of the unsupported type %q; convert it to %q", block.Type, blockType)
		}
	}
	return blocks, nil
}

// ParseCertificates returns the certificates in the content of a PEM file. It fails if there is
// none, or if any block is damaged. kind, such as "CA", and path describe the file in errors.
func ParseCertificates(kind, path string, content []byte) ([]*x509.Certificate, error) {
	blocks, err := splitPEM(content, "CERTIFICATE")
	if err != nil {
		return nil, fmt.Errorf("%s file %s %w", kind, path, err)
	}
	if len(blocks) == 0 {
		return nil, fmt.Errorf("%s file %s does not contain a certificate; it must be in PEM format, with a "+
			"\"-----BEGIN CERTIFICATE-----\" line", kind, path)
	}

	certs := make([]*x509.Certificate, len(blocks))
	for i, der := range blocks {
		if certs[i], err = x509.ParseCertificate(der); err != nil {
			return nil, fmt.Errorf("%s file %s is invalid: cannot parse certificate %d: %w; replace the file",
				kind, path, i+1, err)
		}
	}
	return certs, nil
}
