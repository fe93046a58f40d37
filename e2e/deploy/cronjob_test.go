package main

import (
	"errors"
	"io/fs"
	"path/filepath"
	"testing"
)

func TestUnpackImage_ReportsMissingIndex(t *testing.T) {
	dir := t.TempDir()
	archive := filepath.Join(dir, "image.tar")
	var r runner
	if err := r.run(t.Context(), "tar", "--create", "--file="+archive, "--directory="+t.TempDir(), "."); err != nil {
		t.Fatal(err)
	}

	_, err := r.unpackImage(t.Context(), archive, filepath.Join(dir, "root"))
	if pathErr, ok := errors.AsType[*fs.PathError](err); !ok || filepath.Base(pathErr.Path) != "index.json" {
		t.Errorf("error = %v, want one about index.json", err)
	}
}
