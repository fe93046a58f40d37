package kubedata

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestSet_KeysAreDistinct(t *testing.T) {
	data := OfSize(FullSize / 10)
	if got := len(slices.Compact(data.Keys())); got != data.NumKeys() {
		t.Errorf("got %d distinct keys, want %d", got, data.NumKeys())
	}
}

func TestWriteSnapshot_HasRequestedSize(t *testing.T) {
	const want = 41 << 20 // 2% of the full size, which is enough for two Secrets
	path := filepath.Join(t.TempDir(), "snapshot.db")
	if err := OfSize(want).WriteSnapshot(t.Context(), path); err != nil {
		t.Fatal(err)
	}

	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if ratio := float64(info.Size()) / want; ratio < 0.95 || ratio > 1.05 {
		t.Errorf("the file has %d bytes, want about %d", info.Size(), want)
	}
}
