package status

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

func TestBuild_AdvisesRestartOnlyIfClusterHasShrunk(t *testing.T) {
	f := newFixture()
	f.Detector.Scan.BlockedBy = compare.NoSpareVoter.Reason()
	steps := fmt.Sprint(Build(f.InstanceState).NextSteps)
	assert.NotContains(t, steps, "restart Parallax", "a member has just died, and still looks healthy")
	assert.Contains(t, steps, "Wait")

	f.Members = f.Members[:2]
	assert.Contains(t, fmt.Sprint(Build(f.InstanceState).NextSteps), "restart Parallax")
}
