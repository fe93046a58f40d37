package check

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/etcd-parallax/parallax/config/smallfile"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// A reportOrDifferenceJSON is a JSON object in the file that --keys names. It
// has the relevant fields of a report, a difference and a line of the log.
type reportOrDifferenceJSON struct {
	Key          string                   `json:"key"`
	KeyTruncated bool                     `json:"key_truncated"`
	Differences  []reportOrDifferenceJSON `json:"differences"`
}

// ReadKeysFile reads the file that --keys names, or stdin if path is "-". The
// file holds a sequence of reports or differences in JSON.
//
// It returns the keys in the file as sorted ranges that do not overlap. A
// redacted key stands for all keys that start with its visible prefix.
func ReadKeysFile(ctx context.Context, path string) ([]kvcheck.Range, error) {
	content, err := readKeysFileContent(ctx, path)
	if err != nil {
		return nil, err
	}
	const hint = "Pass the output of \"parallax check -o json\", or the divergence log"
	entries, err := parseKeysFile(content)
	if err != nil {
		return nil, cli.UsageErrorf("--keys: %s is not a JSON report (%w). %s", path, err, hint)
	}

	var ranges []kvcheck.Range
	for _, entry := range entries {
		key, err := cli.ParseKey("keys", entry.Key)
		if err != nil {
			return nil, err
		}
		if prefix, isRedacted := redact.VisiblePrefix(string(key)); isRedacted || entry.KeyTruncated {
			ranges = append(ranges, KeySelection{Prefix: []byte(prefix)}.keyRange())
		} else if len(key) > 0 {
			ranges = append(ranges, kvcheck.Range{Key: key, End: kvcheck.NextKey(key)})
		}
	}
	if len(ranges) == 0 {
		return nil, cli.UsageErrorf("--keys: %s does not list any divergent keys. %s", path, hint)
	}
	return dropNestedRanges(ranges), nil
}

// readKeysFileContent returns the content of the --keys file. It returns as
// soon as ctx ends, even if the file is a pipe that is still open.
func readKeysFileContent(ctx context.Context, path string) ([]byte, error) {
	const maxSize = 256 << 20
	file := os.Stdin
	if path != "-" {
		// Unlike os.Open, smallfile.OpenWithoutBlocking does not block on a named pipe
		// that has no writer. Such a pipe reads as empty.
		opened, err := smallfile.OpenWithoutBlocking(path)
		if err != nil {
			return nil, cli.UsageErrorf("--keys: %w", err)
		}
		defer opened.Close()
		file = opened
	}

	// The writer of a pipe may be another check, which can run for a long time.
	var (
		content []byte
		readErr error
	)
	done := make(chan struct{})
	go func() {
		defer close(done)
		content, readErr = io.ReadAll(io.LimitReader(file, maxSize))
	}()
	select {
	case <-done:
	case <-ctx.Done():
		return nil, fmt.Errorf("interrupted while reading the --keys file: %w", ctx.Err())
	}

	if readErr != nil {
		return nil, cli.UsageErrorf("--keys: %w", readErr)
	}
	if len(content) == maxSize {
		return nil, cli.UsageErrorf("--keys: %s is too large; the file must be smaller than %s",
			path, cli.FormatSize(maxSize))
	}
	return content, nil
}

// parseKeysFile extracts the differences from a sequence of JSON objects. Some
// of the returned entries may have no key.
func parseKeysFile(content []byte) ([]reportOrDifferenceJSON, error) {
	var entries []reportOrDifferenceJSON
	decoder := json.NewDecoder(bytes.NewReader(content))
	for {
		var entry reportOrDifferenceJSON
		err := decoder.Decode(&entry)
		if errors.Is(err, io.EOF) {
			return entries, nil
		}
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
		entries = append(entries, entry.Differences...)
	}
}

// dropNestedRanges sorts a non-empty list of ranges in place, and removes each
// range that starts inside an earlier one. It relies on the ranges of single
// keys and prefixes being either nested or disjoint.
func dropNestedRanges(ranges []kvcheck.Range) []kvcheck.Range {
	slices.SortFunc(ranges, func(a, b kvcheck.Range) int {
		// Of two ranges with the same start, the larger one must come first.
		return cmp.Or(bytes.Compare(a.Key, b.Key), compareRangeEnds(b.End, a.End))
	})
	disjoint := ranges[:1]
	for _, r := range ranges[1:] {
		if !disjoint[len(disjoint)-1].ContainsKey(r.Key) {
			disjoint = append(disjoint, r)
		}
	}
	return disjoint
}

// compareRangeEnds is like [bytes.Compare], except that the open end "\x00"
// sorts after every other end.
func compareRangeEnds(a, b []byte) int {
	switch {
	case bytes.Equal(a, b):
		return 0
	case bytes.Equal(a, allKeys.End):
		return 1
	case bytes.Equal(b, allKeys.End):
		return -1
	}
	return bytes.Compare(a, b)
}
