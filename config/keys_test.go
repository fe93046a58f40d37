package config

import (
	"slices"
	"testing"
)

func TestKeyPrefixes_RoundTrip(t *testing.T) {
	want := []string{"/app/", "/a,b/", " /space", "/star*", "base64:AA==", "\x00\xff", "/line\nbreak",
		"/a b;/", `"/a"`, "[a"}
	text := FormatKeyPrefixes(want)
	got, err := ParseKeyPrefixes(text)
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("ParseKeyPrefixes(%q) = %q, %v; want %q", text, got, err, want)
	}
}
