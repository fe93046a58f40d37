package parallax

import "testing"

// StartT starts Parallax and closes it when the test finishes. The test fails
// if [Process.Close] returns an error. If the test has already failed,
// Parallax's log and first divergence records are written to the test log.
func StartT(t testing.TB, opts Options) *Process {
	t.Helper()
	p, err := Start(t.Context(), opts)
	if err != nil {
		t.Fatalf("start parallax: %v", err)
	}
	t.Cleanup(func() {
		// Print the log first, because Close deletes it.
		if t.Failed() {
			t.Logf("parallax log:\n%s", p.Log())
			const maxRecords = 50
			records := p.Records()
			for _, r := range records[:min(len(records), maxRecords)] {
				t.Logf("record: %s", r.Raw)
			}
		}
		if err := p.Close(); err != nil {
			t.Errorf("close parallax: %v", err)
		}
	})
	return p
}
