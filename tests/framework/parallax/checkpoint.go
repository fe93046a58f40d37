package parallax

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// A Checkpoint holds the confirmed revision and key state that Parallax saves in order to detect a
// later rollback of the cluster.
type Checkpoint = guarantee.DurabilityCheckpoint

// WaitCheckpoint waits up to two minutes for the saved checkpoint to satisfy cond. stateDir must be
// p's --state-dir. Parallax saves the checkpoint every five seconds.
func (p *Process) WaitCheckpoint(ctx context.Context, stateDir string, cond func(Checkpoint) bool) error {
	ctx, cancel := context.WithTimeout(ctx, 4*waitTimeout)
	defer cancel()
	return p.pollWhileRunning(ctx, "the durability checkpoint", func() error {
		data, err := os.ReadFile(filepath.Join(stateDir, "durability.json"))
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
