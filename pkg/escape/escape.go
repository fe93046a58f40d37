// Package escape makes untrusted text safe to print.
//
// Keys, member names, URLs, versions and error messages come from etcd or from
// its clients. Printed as they are, they could control the operator's terminal,
// or add lines that look like instructions or like a script to run as root.
// Keep such text unchanged, and escape it where it is written: with [Text] or
// [Fprintf] for prose, [ShellWord] for commands, and [JSON] for JSON.
package escape

import (
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"al.essio.dev/pkg/shellescape"
)

// IsPrintable reports whether s is valid UTF-8 and a terminal shows all of its
// characters. Control characters, including newline and tab, direction marks,
// and characters that are invisible or look like a space are not printable.
func IsPrintable(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, isUnprintable)
}

func isUnprintable(r rune) bool {
	if r < utf8.RuneSelf { // fast path for ASCII
		return !unicode.IsPrint(r)
	}

	// unicode.IsPrint accepts some characters that render as nothing or as a blank, such as the
	// Hangul filler U+3164. They could make two different keys look the same.
	const blankBraille = '\u2800'
	return !unicode.IsPrint(r) || r == blankBraille ||
		unicode.In(r, unicode.Other_Default_Ignorable_Code_Point, unicode.Variation_Selector)
}

// Text returns s as a single line, with each unprintable character or invalid
// byte replaced by its Go escape sequence, such as \n or \x1b.
//
// Backslashes are left alone, so escaping twice is harmless. The result is
// meant for people and cannot be decoded reliably.
func Text(s string) string {
	if IsPrintable(s) {
		return s
	}

	var b strings.Builder
	for len(s) > 0 {
		_, size := utf8.DecodeRuneInString(s)
		char := s[:size]
		s = s[size:]
		if !IsPrintable(char) {
			char = strings.Trim(strconv.QuoteToASCII(char), `"`)
		}
		b.WriteString(char)
	}
	return b.String()
}

// Lines is like [Text], but keeps newlines. Untrusted parts of s must already
// have been passed through Text, or they can still add lines.
func Lines(s string) string {
	lines := strings.Split(s, "\n")
	for i, line := range lines {
		lines[i] = Text(line)
	}
	return strings.Join(lines, "\n")
}

// Fprintf is like [fmt.Fprintf], but passes each formatted argument through
// [Text], so only format can contain newlines. It ignores write errors.
func Fprintf(w io.Writer, format string, args ...any) {
	// This call never runs. It makes go vet recognize Fprintf as a printf wrapper and check the
	// callers' format strings.
	if false {
		_ = fmt.Sprintf(format, args...)
	}

	escaped := make([]any, len(args))
	for i, arg := range args {
		escaped[i] = escapedArg{arg}
	}
	_, _ = fmt.Fprintf(w, format, escaped...)
}

// An escapedArg formats its value as usual and passes the result through
// [Text].
type escapedArg struct{ value any }

// Format implements [fmt.Formatter].
func (a escapedArg) Format(f fmt.State, verb rune) {
	_, _ = io.WriteString(f, Text(fmt.Sprintf(fmt.FormatString(f, verb), a.value)))
}

// ShellWord quotes s as a single shell word that is printable and on one line.
//
// Single quotes are not enough for unprintable text, because a quoted newline
// can still end an enclosing here-document. Such text is written as $'...',
// with no quote inside, so that even a shell without this syntax reads one
// word.
func ShellWord(s string) string {
	if IsPrintable(s) {
		return shellescape.Quote(s)
	}

	// Besides unprintable bytes, escape the quote and the backslash, which are special inside
	// $'...', and "!", the shell's history expansion character.
	var b strings.Builder
	for _, c := range []byte(s) {
		if c < ' ' || c > '~' || c == '\'' || c == '\\' || c == '!' {
			fmt.Fprintf(&b, `\x%02x`, c)
		} else {
			b.WriteByte(c)
		}
	}
	return "$'" + b.String() + "'"
}

// JSON rewrites the output of encoding/json so that it is safe to print and
// decodes to the same value. That package escapes the ASCII control characters
// below space, but not DEL, the 8-bit control characters or direction marks.
func JSON(encoded []byte) []byte {
	const del = 0x7f
	out := make([]byte, 0, len(encoded))
	for _, r := range string(encoded) {
		// A control character below DEL can only be whitespace between tokens, which must stay.
		if r < del || !isUnprintable(r) {
			out = utf8.AppendRune(out, r)
			continue
		}

		// JSON escapes are UTF-16, so a character above U+FFFF needs a surrogate pair.
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}
	return out
}

// WriteJSON writes v as indented JSON. It escapes unprintable characters, but not
// the HTML characters <, > and &, which occur in redacted key names.
func WriteJSON(w io.Writer, v any) error {
	encoder := json.NewEncoder(JSONWriter(w))
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", "  ")
	return encoder.Encode(v)
}

// JSONWriter returns a writer that passes each write through [JSON]. A write
// must not end inside a character; json.Encoder and slog.JSONHandler write
// whole values.
func JSONWriter(w io.Writer) io.Writer { return jsonWriter{w} }

type jsonWriter struct{ w io.Writer }

func (j jsonWriter) Write(encoded []byte) (int, error) {
	if _, err := j.w.Write(JSON(encoded)); err != nil {
		return 0, err
	}
	return len(encoded), nil // io.Writer counts input bytes, and the output may be longer
}
