package statuspage

import (
	"io/fs"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func doRequest(method, path string) *httptest.ResponseRecorder {
	mux := http.NewServeMux()
	RegisterHandlers(mux)
	w := httptest.NewRecorder()
	mux.ServeHTTP(w, httptest.NewRequest(method, path, nil))
	return w
}

// assetPaths maps the name of each embedded file to its URL path.
func assetPaths(t *testing.T) map[string]string {
	paths := map[string]string{}
	entries, err := fs.ReadDir(assets, "assets")
	require.NoError(t, err)
	for _, f := range entries {
		paths[f.Name()] = assetPathPrefix + f.Name()
	}
	paths[indexFile] = "/"
	return paths
}

func TestRegisterHandlers_ServesAssetsWithSecurityHeaders(t *testing.T) {
	for _, path := range assetPaths(t) {
		w := doRequest(http.MethodGet, path)
		header := w.Result().Header
		assert.Equal(t, http.StatusOK, w.Code, path)
		assert.NotEmpty(t, w.Body.String(), path)
		assert.NotEmpty(t, header.Get("Content-Type"), path)
		const wantPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; " +
			"img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
		if got := header.Get("Content-Security-Policy"); got != wantPolicy {
			t.Errorf("%s: content security policy = %q, want %q", path, got, wantPolicy)
		}
		if header.Get("X-Content-Type-Options") != "nosniff" || header.Get("Referrer-Policy") != "no-referrer" {
			t.Errorf("%s: %v", path, header)
		}
	}
}

func TestRegisterHandlers_RejectsOtherPathsAndMethods(t *testing.T) {
	for _, path := range []string{
		"/page/", "/page/nothing.js", "/page/../page.go", "/page/%2e%2e/page.go", "/page/..%2fpage.go", "/page/.",
		"/page", "/page.go", "/nothing", "//", "/page/x/page.js",
	} {
		if w := doRequest(http.MethodGet, path); w.Code == http.StatusOK {
			t.Errorf("%s: %d", path, w.Code)
		}
	}
	if w := doRequest(http.MethodPost, "/"); w.Code != http.StatusMethodNotAllowed {
		t.Errorf("POST: %d", w.Code)
	}
}

var (
	externalURLPattern = regexp.MustCompile(
		`(?i:\b(?:https?|wss?|ftp):|@import|\bimport\(|//[a-z0-9-]+\.[a-z]{2,})|\burl\(`)

	// The SVG namespace looks like an external URL, but is never fetched.
	svgNamespacePattern = regexp.MustCompile(`http://www\.w3\.org/2000/svg`)

	// The runbook is the only external link. The browser loads it only if the
	// operator clicks on it.
	runbookLinkPattern = regexp.MustCompile(
		`<a href="https://github\.com/etcd-parallax/parallax/blob/main/docs/runbook\.md[#"]`)

	inlineCodePattern = regexp.MustCompile(`(?i)<style|\sstyle=|\son[a-z]+=|javascript:|<script(?:\s[^>]*)?>[^<]`)

	// unsafeAPIPattern matches the browser APIs that parse HTML, evaluate code
	// or store data.
	unsafeAPIPattern = regexp.MustCompile(
		`innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function|` +
			`srcdoc|DOMParser|createContextualFragment|localStorage|sessionStorage|document\.cookie|indexedDB`)

	assetReferencePattern = regexp.MustCompile(`(?:(?:src|href)="page|from '\.)/([^"']+)`)
)

// The assets must not attempt anything that the content security policy
// forbids, such as external requests or inline code. They must also not parse
// text as HTML or use the browser's storage.
func TestAssets_AreSelfContained(t *testing.T) {
	paths := assetPaths(t)
	for name := range paths {
		content, err := assets.ReadFile("assets/" + name)
		require.NoError(t, err)
		text := svgNamespacePattern.ReplaceAllString(string(content), "")
		text = runbookLinkPattern.ReplaceAllString(text, "")
		for problem, pattern := range map[string]*regexp.Regexp{
			"refers to an external URL":     externalURLPattern,
			"contains inline code or style": inlineCodePattern,
			"uses an unsafe API":            unsafeAPIPattern,
		} {
			if found := pattern.FindString(text); found != "" {
				t.Errorf("%s %s: %q", name, problem, found)
			}
		}
		for _, match := range assetReferencePattern.FindAllStringSubmatch(text, -1) {
			if paths[match[1]] == "" {
				t.Errorf("%s refers to %s, which does not exist", name, match[1])
			}
		}
		if lines := strings.Count(text, "\n"); lines > 350 {
			t.Errorf("%s has %d lines, split it", name, lines)
		}
	}
}
