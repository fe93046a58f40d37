package parallax

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// A Checkpoint holds what Parallax will test the cluster against after a rollback.
type Checkpoint = guarantee.DurabilityCheckpoint

// WaitCheckpoint waits until the checkpoint in dataDir, which must be the --data-dir
// of p, satisfies cond. Parallax saves it every five seconds.
func (p *Process) WaitCheckpoint(ctx context.Context, dataDir string, cond func(Checkpoint) bool) error {
	ctx, cancel := context.WithTimeout(ctx, 4*waitTimeout)
	defer cancel()
	return p.pollWhileRunning(ctx, "the durability checkpoint", func() error {
		data, err := os.ReadFile(filepath.Join(dataDir, "durability.json"))
		if err != nil {
			return err
		}
		var saved struct {
			Checkpoint Checkpoint `json:"checkpoint"`
		}
		if err := json.Unmarshal(data, &saved); err != nil {
			return err
		}
		if !cond(saved.Checkpoint) {
			return fmt.Errorf("condition not met by %s", data)
		}
		return nil
	})
}
