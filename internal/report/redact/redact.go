// Package redact hides sensitive key names in Parallax's output: the names of
// Kubernetes Secrets and OpenShift OAuth tokens, and everything under prefixes
// that the operator configures. A redacted key consists of a visible prefix,
// followed by a placeholder for the rest of its name.
//
// The package also stores the HMAC key with which values are hashed.
package redact

import (
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

// These path segments precede names that may themselves be credentials. They
// can follow any prefix, because the API server's --etcd-prefix flag varies:
// Kubernetes uses /registry, and OpenShift uses /kubernetes.io and
// /openshift.io.
const (
	// secretsPath is followed by NAMESPACE/NAME.
	secretsPath = "/secrets/"

	// In OpenShift, these are followed by an OAuth token or, since version 4.6,
	// by its hash.
	accessTokensPath    = "/oauth/accesstokens/"
	authorizeTokensPath = "/oauth/authorizetokens/"
)

const (
	// maxNamespaceLen is the maximum length of a Kubernetes namespace name.
	maxNamespaceLen = 63

	// maxQuotedKeyLen limits the length of a key within a message, because etcd
	// accepts keys of up to 1.5 MiB.
	maxQuotedKeyLen = 256

	// placeholderPrefix starts the text that replaces a redacted name.
	placeholderPrefix = "<redacted"
)

// A Redactor hides the sensitive part of key names (see the confidentiality guarantee in
// docs/design/guarantees.md). It is safe for concurrent use.
//
// The placeholder identifies a key by its create revision:
//
//	/registry/secrets/default/<redacted, created at revision 812>
//
// An operator with access to etcd can find the key from the revision. Unlike a hash of the name,
// the revision doesn't let anyone else test guesses.
type Redactor struct {
	prefixes    []string
	showSecrets bool
	hasRedacted atomic.Bool
}

// New returns a Redactor that hides everything after any of the given prefixes. Unless showSecrets
// is true, it also hides the names of Kubernetes Secrets and OAuth tokens. The caller must not
// modify prefixes afterward.
func New(prefixes []string, showSecrets bool) *Redactor {
	return &Redactor{prefixes: prefixes, showSecrets: showSecrets}
}

// All returns a new Redactor that hides every key completely.
func All() *Redactor { return New([]string{""}, false) }

// HasRedacted reports whether [Redactor.Key] has returned a placeholder so far.
func (r *Redactor) HasRedacted() bool { return r.hasRedacted.Load() }

// Key returns the key with its sensitive part, if any, replaced by a
// placeholder. createRevision is the key's create revision, or zero if it is
// unknown.
func (r *Redactor) Key(key string, createRevision int64) string {
	n := r.visibleLen(key)
	if n == len(key) {
		return key
	}

	r.hasRedacted.Store(true)
	if createRevision == 0 {
		return key[:n] + placeholderPrefix + ">"
	}
	return fmt.Sprintf("%s%s, created at revision %d>", key[:n], placeholderPrefix, createRevision)
}

// ShouldRedact reports whether [Redactor.Key] hides any part of key.
func (r *Redactor) ShouldRedact(key string) bool { return r.visibleLen(key) < len(key) }

// visibleLen returns the number of leading bytes of the key that may be
// displayed. If several prefixes match, the shortest applies.
func (r *Redactor) visibleLen(key string) int {
	n := len(key)
	for _, prefix := range r.prefixes {
		if strings.HasPrefix(key, prefix) {
			n = min(n, len(prefix))
		}
	}
	if !r.showSecrets {
		n = min(n, secretNameOffset(key))
	}
	return n
}

// secretNameOffset returns the offset in key at which the name of a Secret or
// OAuth token starts, or len(key) if the key is neither.
func secretNameOffset(key string) int {
	for _, tokensPath := range []string{accessTokensPath, authorizeTokensPath} {
		if i := strings.Index(key, tokensPath); i >= 0 {
			return i + len(tokensPath)
		}
	}

	searchFrom := 0
	for {
		i := strings.Index(key[searchFrom:], secretsPath)
		if i < 0 {
			return len(key)
		}
		restOffset := searchFrom + i + len(secretsPath)

		// A Secret's key continues with NAMESPACE/NAME. If only one segment follows, the key is
		// usually another resource in a namespace called "secrets", such as
		// /registry/pods/secrets/web-0. That can't be the case directly under /registry/secrets/,
		// so even a single segment is hidden there.
		rest := key[restOffset:]
		if strings.Contains(rest, "/") || key[:restOffset] == "/registry"+secretsPath {
			return restOffset + namespacePrefixLen(rest)
		}
		searchFrom = restOffset - 1 // the trailing slash may start the next match
	}
}

// namespacePrefixLen returns the length of "NAMESPACE/" in a string of the form "NAMESPACE/NAME".
// If the first segment can't be a Kubernetes namespace, it returns zero so that all of s is hidden.
func namespacePrefixLen(s string) int {
	namespace, _, found := strings.Cut(s, "/")
	if !found || namespace == "" || len(namespace) > maxNamespaceLen {
		return 0
	}

	isInvalid := func(r rune) bool { return r != '-' && (r < 'a' || r > 'z') && (r < '0' || r > '9') }
	if strings.ContainsFunc(namespace, isInvalid) {
		return 0
	}
	return len(namespace) + 1
}

// QuotedKey is like [Redactor.Key], but quotes the result for use in a message,
// and truncates a very long key.
func (r *Redactor) QuotedKey(key []byte, createRevision int64) string {
	// Test the visible length, not len(key), so that the truncated key has no hidden bytes in it.
	if r.visibleLen(string(key)) > maxQuotedKeyLen {
		return strconv.Quote(string(key[:maxQuotedKeyLen])) + "…"
	}
	return strconv.Quote(r.Key(string(key), createRevision))
}

// QuotedRange redacts the bounds of a range, and quotes them for a sentence. A nil end is the end of the
// key space, and yields an empty string.
func (r *Redactor) QuotedRange(start, end []byte) (from, to string) {
	const format = "%+.256q" // quoted, ASCII only, and cut off after 256 characters
	start, end = r.Range(start, end)
	if end != nil {
		to = fmt.Sprintf(format, end)
	}
	return fmt.Sprintf(format, start), to
}

// Range widens the key range [start, end) just enough that its bounds reveal no redacted names. For
// example, if "/app/" is redacted, ["/app/x", "/app/y") becomes ["/app/", "/app0"). A nil upper
// bound means the end of the key space, in both the argument and the result. The results may alias
// the arguments.
func (r *Redactor) Range(start, end []byte) (from, to []byte) {
	from = start
	to = end
	if n := r.visibleLen(string(start)); n < len(start) {
		from = start[:n]
	}
	if n := r.visibleLen(string(end)); n < len(end) {
		to = compare.PrefixEnd(end[:n])
	}
	return from, to
}
