package testutil

import "testing"

// outcomeRecorder records how a helper would have ended a test.
type outcomeRecorder struct {
	testing.TB
	outcome string
}

func (r *outcomeRecorder) Fatalf(string, ...any) { r.outcome = "fail" }
func (r *outcomeRecorder) Skipf(string, ...any)  { r.outcome = "skip" }

func TestRequireProgram(t *testing.T) {
	for _, test := range []struct{ ci, program, want string }{
		{"", "no-such-program", "skip"},
		{"false", "no-such-program", "skip"},
		{"true", "no-such-program", "fail"},
		{"true", "sh", "continue"},
	} {
		t.Setenv("CI", test.ci)
		r := &outcomeRecorder{TB: t, outcome: "continue"}
		RequireProgram(r, test.program)
		if r.outcome != test.want {
			t.Errorf("CI=%q, program %q: outcome is %q, want %q", test.ci, test.program, r.outcome, test.want)
		}
	}
}
