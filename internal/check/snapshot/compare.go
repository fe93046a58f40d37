package snapshot

import (
	"bytes"
	"context"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// CompareAtRevision compares the keys that the files have in r at r.Revision,
// and calls onPage with the result for each page. Every file must have that
// revision (see [File.HasRevision]), and is left positioned at it. In the
// results, files[i] has the member ID i+1.
func CompareAtRevision(ctx context.Context, files []*File, r kvcheck.Range, onPage func(kvcheck.Result)) error {
	skewedKeys, err := findRevisionSkewedKeys(ctx, files, r)
	if err != nil {
		return err
	}
	for _, f := range files {
		if err := f.SeekRevision(ctx, r.Revision); err != nil {
			return err
		}
	}

	return comparePages(ctx, files, r, false, func(result kvcheck.Result) {
		for i, diff := range result.Differences {
			if latest := skewedKeys[string(diff.Key)]; latest != nil {
				result.Differences[i], _ = kvcheck.AsRevisionSkew(diff, result.Responses, latest)
			}
		}
		onPage(result)
	})
}

// CompareLatest is like [CompareAtRevision], but reads each file at its own
// latest revision. This suits files that contain the same raft log entries; see
// [SameConsistentIndex].
//
// If valuesOnly is true, revisions, versions and leases are ignored and are 0
// in the results. This suits files from different clusters.
func CompareLatest(
	ctx context.Context, files []*File, r kvcheck.Range, valuesOnly bool, onPage func(kvcheck.Result),
) error {
	const firstWriteRevision = 2
	for _, f := range files {
		if err := f.SeekRevision(ctx, f.Revision); err != nil {
			return err
		}
		r.Revision = max(r.Revision, f.Revision, firstWriteRevision)
	}
	return comparePages(ctx, files, r, valuesOnly, onPage)
}

// comparePages compares the files page by page, each at its read revision.
func comparePages(
	ctx context.Context, files []*File, r kvcheck.Range, valuesOnly bool, onPage func(kvcheck.Result),
) error {
	return ForEachPage(ctx, files, r, func(page kvcheck.Range, responses []kvcheck.Response) error {
		if valuesOnly {
			for _, resp := range responses {
				for i, kv := range resp.KVs {
					resp.KVs[i] = kvcheck.KV{Key: kv.Key, Value: kv.Value}
				}
			}
		}
		// A file does not change, so the same responses also serve as the second
		// read that confirms a mismatch.
		result := kvcheck.CompareResponses(page, responses, responses)
		result.Range = page
		result.Responses = responses
		onPage(result)
		return nil
	})
}

// findRevisionSkewedKeys finds the keys that currently have the same value and
// version in all files, but were written at or before r.Revision in some files
// and after it in others. It returns each file's response for each such key.
//
// This happens when a member skips a raft log entry and assigns lower revisions
// to all later writes. At r.Revision, these keys would wrongly appear to exist
// in only some of the files.
func findRevisionSkewedKeys(
	ctx context.Context, files []*File, r kvcheck.Range,
) (map[string][]kvcheck.Response, error) {
	skewedKeys := map[string][]kvcheck.Response{}
	for _, f := range files {
		for _, rec := range f.recordsIn(r) {
			if ctx.Err() != nil {
				return nil, context.Cause(ctx)
			}
			if rec.revision <= r.Revision || rec.isTombstone() || skewedKeys[rec.key] != nil {
				continue
			}

			keyRange := kvcheck.Range{Key: []byte(rec.key)}
			hasEarlierWrite := func(other *File) bool {
				records := other.recordsIn(keyRange)
				return len(records) > 0 && !records[0].isTombstone() && records[0].revision <= r.Revision
			}
			if !slices.ContainsFunc(files, hasEarlierWrite) {
				continue
			}

			responses, err := readKeyIfEqual(files, keyRange)
			if err != nil {
				return nil, err
			}
			if responses != nil {
				skewedKeys[rec.key] = responses
			}
		}
	}
	return skewedKeys, nil
}

// readKeyIfEqual reads a single key from every file. It returns nil unless all
// files have the key with the same value and version.
func readKeyIfEqual(files []*File, keyRange kvcheck.Range) ([]kvcheck.Response, error) {
	responses := make([]kvcheck.Response, len(files))
	for i, f := range files {
		resp, err := f.Range(keyRange)
		if err != nil {
			return nil, err
		}
		if len(resp.KVs) != 1 {
			return nil, nil
		}
		resp.MemberID = quorum.MemberID(i + 1)
		responses[i] = resp

		kv, first := resp.KVs[0], responses[0].KVs[0]
		if kv.Version != first.Version || !bytes.Equal(kv.Value, first.Value) {
			return nil, nil
		}
	}
	return responses, nil
}

// ForEachPage splits r into pages that are small enough to hold in memory, and
// calls onPage with every file's response for each page. The response of
// files[i] has the member ID i+1. It stops at the first error.
func ForEachPage(
	ctx context.Context, files []*File, r kvcheck.Range, onPage func(kvcheck.Range, []kvcheck.Response) error,
) error {
	page := r
	for ctx.Err() == nil {
		for _, f := range files {
			page = f.LimitToPage(page)
		}
		responses := make([]kvcheck.Response, len(files))
		for i, f := range files {
			resp, err := f.Range(page)
			if err != nil {
				return err
			}
			resp.MemberID = quorum.MemberID(i + 1)
			responses[i] = resp
		}

		if err := onPage(page, responses); err != nil {
			return err
		}
		if bytes.Equal(page.End, r.End) {
			return nil
		}
		page.Key, page.End = page.End, r.End
	}
	return context.Cause(ctx)
}
