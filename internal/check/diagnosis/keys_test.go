package diagnosis

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// newOfflineCollector returns a collector that has no cluster connection and
// formats keys verbatim.
func newOfflineCollector() *collector {
	return &collector{Options: Options{FormatKey: func(key []byte, _ int64) string { return string(key) }}}
}

// Replacing the only member that has a key's newest write loses that write,
// even if the other members have an older version of the key.
func TestRecordKeyDivergence_MarksGroupsWithNewestWrite(t *testing.T) {
	// group returns a group of one member. It has no key if modRevision is 0.
	group := func(memberID quorum.MemberID, modRevision int64) verify.Group {
		g := verify.Group{Members: []quorum.MemberID{memberID}}
		if modRevision > 0 {
			g.KV = &kvcheck.KV{Key: []byte("/a"), ModRevision: modRevision}
		}
		return g
	}
	for name, tc := range map[string]struct {
		fields    verify.FieldMask
		groups    []verify.Group
		wantNewer []quorum.MemberID
	}{
		"key is missing on one member": {
			verify.FieldPresence, []verify.Group{group(1, 0), group(2, 5)}, memberIDs{2},
		},
		"update is missing on one member": {
			verify.FieldValue | verify.FieldModRevision, []verify.Group{group(1, 5), group(2, 9)}, memberIDs{2},
		},
		"key is deleted on one member and updated on another": {
			verify.FieldPresence, []verify.Group{group(1, 0), group(2, 5), group(3, 9)}, memberIDs{3},
		},
		"same write has different values": {
			verify.FieldValue, []verify.Group{group(1, 5), group(2, 5)}, memberIDs{1, 2},
		},
		"only revisions differ": {
			verify.FieldModRevision, []verify.Group{group(1, 5), group(2, 6)}, nil,
		},
	} {
		c := newOfflineCollector()
		c.recordKeyDivergence(verify.Finding{
			Rule: verify.RuleKey, Key: []byte("/a"), Fields: tc.fields, Groups: tc.groups,
		})
		var got []quorum.MemberID
		for _, g := range c.observations.Divergences[0].Groups {
			if g.HasLatestKeyWrite {
				got = append(got, g.Members...)
			}
		}
		if !slices.Equal(got, tc.wantNewer) {
			t.Errorf("%s: members with the newest write = %v, want %v", name, got, tc.wantNewer)
		}
	}
}

// One member is missing more keys than the report can list, but also has a key
// that the others do not. The operator must see that key before replacing it.
func TestRecordKeyDivergence_ReportsNewPatternAboveLimit(t *testing.T) {
	c := newOfflineCollector()
	record := func(key string, majorityKV, minorityKV *kvcheck.KV) {
		c.recordKeyDivergence(verify.Finding{
			Rule:   verify.RuleKey,
			Key:    []byte(key),
			Fields: verify.FieldPresence,
			Groups: []verify.Group{
				{Members: []quorum.MemberID{1, 2}, State: verify.State{KV: majorityKV}},
				{Members: []quorum.MemberID{3}, State: verify.State{KV: minorityKV}},
			},
		})
	}
	for i := range 2 * maxReportedKeys {
		record(fmt.Sprint("/missing/", i), &kvcheck.KV{ModRevision: 5}, nil)
	}
	record("/other", &kvcheck.KV{ModRevision: 5, Value: []byte("a")}, &kvcheck.KV{ModRevision: 5, Value: []byte("b")})
	record("/only", nil, &kvcheck.KV{ModRevision: 5})

	for _, key := range []string{"/other", "/only"} {
		isAboutKey := func(d Divergence) bool { return strings.HasPrefix(d.Subject, key+" ") }
		if !slices.ContainsFunc(c.observations.Divergences, isAboutKey) {
			t.Errorf("%s is not reported", key)
		}
	}
}

// unknownRevisions is a scrub.RevisionSource that never knows the revisions.
type unknownRevisions struct{}

func (unknownRevisions) RevisionsAtIndex(context.Context, []*cluster.Member) cluster.RevisionsAtIndex {
	return nil
}

// The revision of a member that rejects reads never becomes known. Only the
// first page of a scan may wait for it.
func TestRetryingRevisionSource_SharesDeadlineAcrossCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		source := &retryingRevisionSource{source: unknownRevisions{}}
		startedAt := time.Now()
		for range 1000 {
			if got := source.RevisionsAtIndex(t.Context(), nil); got != nil {
				t.Fatalf("revisions = %v, want nil", got)
			}
		}
		if elapsed := time.Since(startedAt); elapsed < keyScanTimeout || elapsed > 2*keyScanTimeout {
			t.Errorf("1000 calls took %v, want about %v", elapsed, keyScanTimeout)
		}
	})
}

// Values are never printed, so groups whose values have the same size and
// revision would otherwise look identical in the report.
func TestRecordKeyDivergence_LabelsGroupWithDifferentValue(t *testing.T) {
	group := func(memberID quorum.MemberID, value string) verify.Group {
		return verify.Group{Members: []quorum.MemberID{memberID},
			State: verify.State{KV: &kvcheck.KV{Value: []byte(value)}}}
	}
	c := newOfflineCollector()
	c.recordKeyDivergence(verify.Finding{
		Rule:   verify.RuleKey,
		Groups: []verify.Group{group(1, "right"), group(2, "wrong"), group(3, "right")},
	})
	for i, g := range c.observations.Divergences[0].Groups {
		if wantLabel := i == 1; strings.HasPrefix(g.DataDescription, "a different value") != wantLabel {
			t.Errorf("group %d has state %q, want it labeled as a different value: %v",
				i, g.DataDescription, wantLabel)
		}
	}
}
