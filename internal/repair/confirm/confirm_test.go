package confirm

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
)

func TestAsk(t *testing.T) {
	for _, tc := range []struct {
		name    string
		opts    Options
		want    bool
		wantErr error
	}{
		{name: "answer y", opts: Options{Input: strings.NewReader("y\n")}, want: true},
		{name: "answer YES", opts: Options{Input: strings.NewReader(" YES\r\n")}, want: true},
		{name: "empty answer", opts: Options{Input: strings.NewReader("\n")}, wantErr: ErrDeclined},
		{name: "end of input", opts: Options{Input: strings.NewReader("y")}, wantErr: ErrDeclined},
		{name: "--yes", opts: Options{AssumeYes: true}, want: true},
		{name: "--dry-run overrides --yes", opts: Options{AssumeYes: true, DryRun: true}},
		// The standard input of "go test" is the null device.
		{name: "no terminal", wantErr: ErrNoTerminal},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got, err := tc.opts.Ask(t.Context(), io.Discard, "Proceed?")
			if got != tc.want || !errors.Is(err, tc.wantErr) {
				t.Errorf("Ask() = %t, %v; want %t, %v", got, err, tc.want, tc.wantErr)
			}
		})
	}
}

func TestAskForName_AcceptsOnlyTheName(t *testing.T) {
	for answer, want := range map[string]bool{"cp1": true, "cp2": false, "CP1": false, "y": false, "": false} {
		opts := Options{Input: strings.NewReader(answer + "\n")}
		if got, _ := opts.AskForName(t.Context(), io.Discard, "cp1"); got != want {
			t.Errorf("AskForName() with the answer %q = %t, want %t", answer, got, want)
		}
	}
}

func TestAsk_DeclinesWhenInterrupted(t *testing.T) {
	input, writer := io.Pipe()
	defer func() { _ = writer.Close() }()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	opts := Options{Input: input}
	if got, err := opts.Ask(ctx, io.Discard, "Proceed?"); got || !errors.Is(err, ErrDeclined) {
		t.Errorf("Ask() = %t, %v; want false, %v", got, err, ErrDeclined)
	}
}
