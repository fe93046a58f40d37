package config

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// base64Marker introduces a key that is given in base64.
const base64Marker = "base64:"

// DecodeKey returns the key that a user wrote either as plain text or as
// "base64:" followed by its standard base64 encoding.
func DecodeKey(text string) ([]byte, error) {
	encoded, found := strings.CutPrefix(text, base64Marker)
	if !found {
		return []byte(text), nil
	}
	key, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil {
		return nil, fmt.Errorf("the text after %q is not valid base64: %w", base64Marker, err)
	}
	return key, nil
}

// ParseKeyPrefixes parses the comma-separated value of the redact-keys option
// and returns the decoded prefixes. All commands must use it, so that the same
// setting hides the same keys everywhere.
func ParseKeyPrefixes(text string) (prefixes []string, err error) {
	err = keyPrefixListValue(&prefixes).Set(text)
	return prefixes, err
}

// FormatKeyPrefixes is the inverse of [ParseKeyPrefixes].
func FormatKeyPrefixes(prefixes []string) string {
	return keyPrefixListValue(&prefixes).String()
}

// decodeKeyPrefixes applies [DecodeKey] to each of texts. It rejects an empty prefix, and text
// such as "/app/*" or "/app/ /vault/", which would be matched literally and so hide nothing.
func decodeKeyPrefixes(texts []string) ([]string, error) {
	const base64Hint = `, or write the prefix as "` + base64Marker + `" and its encoding if the character is part of it`
	var (
		prefixes []string
		errs     []error
	)
	for _, text := range texts {
		prefix, err := DecodeKey(text)
		switch {
		case wrongSeparatorPattern.MatchString(text):
			err = fmt.Errorf("%w%s", wrongSeparatorError(text), base64Hint)
		case strings.HasPrefix(text, "["), strings.HasPrefix(text, "-/"):
			err = fmt.Errorf("%s starts with the bracket or dash of a list; remove it%s",
				endpoint.QuoteRedacted(text), base64Hint)
		case err == nil && (len(prefix) == 0 || strings.HasSuffix(text, "*")):
			err = fmt.Errorf("%s is not a valid key prefix; use a non-empty prefix without wildcards, such as "+
				"/app/",
				endpoint.QuoteRedacted(text))
		}
		prefixes = append(prefixes, string(prefix))
		errs = append(errs, err)
	}
	return prefixes, errors.Join(errs...)
}

// encodeKeyPrefix returns text that ParseKeyPrefixes decodes to exactly prefix, even as part of a
// list. It uses base64 if the plain text would not survive a round trip ("a,b" would be split) or
// contains awkward characters such as a newline.
func encodeKeyPrefix(prefix string) string {
	parsed, err := ParseKeyPrefixes(prefix)
	if err == nil && len(parsed) == 1 && parsed[0] == prefix && strconv.CanBackquote(prefix) {
		return prefix
	}
	return base64Marker + base64.StdEncoding.EncodeToString([]byte(prefix))
}
