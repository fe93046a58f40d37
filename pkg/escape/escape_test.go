package escape

import (
	"encoding/json"
	"errors"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// trickyStrings contains text that terminals, shells or JSON treat specially.
var trickyStrings = []string{
	"", "plain", "日本", "it's", `back\slash`, "$(exit 1)", "a\nEND\nexit 1", "'\n'; exit 1; '", "\\\n!!",
	"\x1b[2J", "\x1bad", "\x7f", "\u009b2J", "\u202e", "\u3164", "\U000e0001", "\xff\xfe",
}

func TestText(t *testing.T) {
	for in, want := range map[string]string{
		`plain "日本" \n`:      `plain "日本" \n`,
		"a\r\n\tb":           `a\r\n\tb`,
		"\x1b[2J\x7f\xff":    `\x1b[2J\x7f\xff`,
		"\u009b\u202e\u3164": `\u009b\u202e\u3164`,
	} {
		if got := Text(in); got != want {
			t.Errorf("Text(%q) = %s, want %s", in, got, want)
		}
	}
}

func TestLines(t *testing.T) {
	if got, want := Lines("a\x1b\n  b\r\n"), "a\\x1b\n  b\\r\n"; got != want {
		t.Errorf("Lines() = %q, want %q", got, want)
	}
}

func TestFprintfEscapesArgumentsOnly(t *testing.T) {
	var b strings.Builder
	Fprintf(&b, "%3d %-3s|%v %[2]s\n", 7, "a", errors.New("b\nc"))
	if got, want := b.String(), "  7 a  |b\\nc a\n"; got != want {
		t.Errorf("Fprintf wrote %q, want %q", got, want)
	}
}

func TestShellWordSurvivesHereDocument(t *testing.T) {
	for _, in := range trickyStrings {
		word := ShellWord(in)
		if !IsPrintable(word) {
			t.Errorf("ShellWord(%q) = %q, which is not printable", in, word)
		}
		script := "bash -e <<'END'\nprintf '[%s]' " + word + "\nEND\n"
		out, err := exec.CommandContext(t.Context(), "sh", "-c", script).CombinedOutput()
		if err != nil || string(out) != "["+in+"]" {
			t.Errorf("ShellWord(%q) = %s, which the shell reads as %q (error: %v)", in, word, out, err)
		}
	}
}

func TestJSONWriterPreservesValues(t *testing.T) {
	for _, in := range trickyStrings {
		var b strings.Builder
		require.NoError(t, json.NewEncoder(JSONWriter(&b)).Encode(in))
		if !IsPrintable(strings.TrimSuffix(b.String(), "\n")) {
			t.Errorf("%q is encoded as %q, which is not printable", in, &b)
		}
		var got string
		want := string([]rune(in)) // encoding/json replaces invalid bytes
		if err := json.Unmarshal([]byte(b.String()), &got); err != nil || got != want {
			t.Errorf("%q is decoded as %q (error: %v)", in, got, err)
		}
	}
}
