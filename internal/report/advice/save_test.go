package advice_test

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
)

func TestNextSteps_FailedSaveLeadsOnlyToAnotherCopy(t *testing.T) {
	for members, wantCopy := range map[string]string{
		"Vvx": "If m3 still cannot be saved, stop it",
		"Vvd": "If m3 is stopped",
		"Vvv": "",
		"Vdx": "", // stopping m3 would cost the quorum
		"Ttt": "",
	} {
		steps := newFixture(members, reasonFor("3", report.CodeSaveFailed)).steps()
		text := strings.Join(report.StepLines(steps, 0), "\n")
		if !strings.Contains(text, wantCopy) || strings.Contains(text, "copy its") != (wantCopy != "") {
			t.Errorf("%s: want the copy step %q in:\n%s", members, wantCopy, text)
		}
		for _, step := range steps {
			if step.Action != "" {
				t.Errorf("%s: got a step with an action: %+v", members, step)
			}
		}
	}
}
