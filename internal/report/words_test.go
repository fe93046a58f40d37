package report

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestKeyText_ShowsTextAsTextAndTellsKeysApart(t *testing.T) {
	for key, want := range map[string]string{
		"/a b":        `/a b`,
		"/a  b":       `"/a  b"`,
		"/a ":         `"/a "`,
		`"/a "`:       `"\"/a \""`,
		"/山\u3000田":   `"/山\u3000田"`,
		`/山\u3000田`:   `/山\u3000田`,
		"/a\u202e":    `"/a\u202e"`,
		"/a\u3164":    `"/a\u3164"`,
		"base64:AA==": `"base64:AA=="`,
		"\x00":        `base64:AA==`,
		"\xff":        `base64:/w==`,
	} {
		assert.Equal(t, want, KeyText(FormatKey([]byte(key))), "%q", key)
	}
	assert.Equal(t, `"/a\u3000…"`, KeyText(FormatKey([]byte("/a\u3000"))+"…"), "a truncated key")
}
