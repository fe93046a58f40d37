package lostwrites

import (
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// A store models the MVCC store of one member.
type store struct {
	// records holds every write that the member has ever applied.
	records         []modelRecord
	compactRevision int64
	// memberIDs identifies the cluster.
	memberIDs []string
}

type modelRecord struct {
	compare.KV
	IsTombstone bool
	// isCommon is true if the other member applied the same write.
	isCommon bool
}

func (r modelRecord) stored() *database.Record {
	return &database.Record{
		Key: string(r.Key), CreateRevision: r.CreateRevision,
		Position: database.Position{Revision: r.ModRevision, IsTombstone: r.IsTombstone},
		Content:  database.Content{ValueHash: maphash.Bytes(hashSeed, r.Value), Version: r.Version},
	}
}

func (s *store) revision() int64 { return int64(len(s.records)) + 1 }

// get returns the key's current record, or nil if it does not exist.
func (s *store) get(key string) *modelRecord {
	for i, rec := range slices.Backward(s.records) {
		if string(rec.Key) == key {
			if rec.IsTombstone {
				return nil
			}
			return &s.records[i]
		}
	}
	return nil
}

// apply puts a key, or deletes it if value is empty. It returns the new record,
// or nil if there was nothing to delete.
func (s *store) apply(key, value string) *modelRecord {
	rec := modelRecord{KV: compare.KV{Key: []byte(key), ModRevision: s.revision() + 1}, IsTombstone: value == ""}
	switch previous := s.get(key); {
	case previous == nil && rec.IsTombstone:
		return nil
	case rec.IsTombstone:
	case previous == nil:
		rec.Value, rec.CreateRevision, rec.Version = []byte(value), rec.ModRevision, 1
	default:
		rec.Value, rec.CreateRevision, rec.Version = []byte(value), previous.CreateRevision, previous.Version+1
	}
	s.records = append(s.records, rec)
	return &s.records[len(s.records)-1]
}

// compact fails, as in etcd, for a revision that is compacted or in the future.
func (s *store) compact(revision int64) {
	if s.compactRevision < revision && revision <= s.revision() {
		s.compactRevision = revision
	}
}

// retained returns the records that are still in the database.
func (s *store) retained() []modelRecord {
	var retained []modelRecord
	for i, rec := range s.records {
		supersedes := func(later modelRecord) bool {
			return string(later.Key) == string(rec.Key) && later.ModRevision <= s.compactRevision
		}
		isObsolete := rec.IsTombstone || slices.ContainsFunc(s.records[i+1:], supersedes)
		if rec.ModRevision > s.compactRevision || !isObsolete {
			retained = append(retained, rec)
		}
	}
	return retained
}

func (s *store) history() *database.DB {
	db := &database.DB{Revision: s.revision(), CompactRevision: s.compactRevision}
	for _, rec := range s.retained() {
		db.Records = append(db.Records, rec.stored())
	}
	slices.SortStableFunc(db.Records, func(a, b *database.Record) int { return strings.Compare(a.Key, b.Key) })
	return db
}

// keyValues returns the retained records. A value that starts with "leased" has a lease.
func (s *store) keyValues() []*mvccpb.KeyValue {
	var kvs []*mvccpb.KeyValue
	for _, rec := range s.retained() {
		var lease int64
		if strings.HasPrefix(string(rec.Value), "leased") {
			lease = 7
		}
		kvs = append(kvs, &mvccpb.KeyValue{
			Key: rec.Key, Value: rec.Value, Lease: lease,
			CreateRevision: rec.CreateRevision, ModRevision: rec.ModRevision, Version: rec.Version,
		})
	}
	return kvs
}

// A model holds the replaced member and a kept one, which apply the same log.
type model struct {
	replaced, kept store
	// earlier is a snapshot of kept, or nil.
	earlier *store
}

// newModel applies a script of space-separated steps to an empty model:
//
//	k=v       both members put k
//	k=        both members delete k
//	R:k=v     only the replaced member applies the write
//	K:k=v     only the kept member applies the write
//	compact   both compact at the kept member's revision; K: and R: also apply
//	snapshot  the kept member's state becomes the earlier snapshot
func newModel(script string) *model {
	m := &model{}
	for step := range strings.FieldsSeq(script) {
		m.apply(step)
	}
	return m
}

func (m *model) apply(step string) {
	stores := []*store{&m.replaced, &m.kept}
	if rest, found := strings.CutPrefix(step, "R:"); found {
		step, stores = rest, stores[:1]
	} else if rest, found := strings.CutPrefix(step, "K:"); found {
		step, stores = rest, stores[1:]
	}

	if step == "snapshot" {
		m.earlier = &store{records: slices.Clone(m.kept.records), compactRevision: m.kept.compactRevision}
		return
	}
	var written []*modelRecord
	for _, s := range stores {
		if key, value, isWrite := strings.Cut(step, "="); !isWrite {
			s.compact(stores[len(stores)-1].revision())
		} else if rec := s.apply(key, value); rec != nil {
			written = append(written, rec)
		}
	}
	for _, rec := range written {
		rec.isCommon = len(written) == 2
	}
}

func (m *model) compare() []lostWrite {
	ref := keptMembersHistory{reference: m.kept.history()}
	if m.earlier != nil {
		ref.earlier = m.earlier.history()
	}
	return compareHistories(m.replaced.history(), ref)
}

// drawModel generates the writes of a divergence, followed by those that the
// kept member applies after the other has stopped.
func drawModel(t *rapid.T, hasUniqueValues bool) *model {
	mayCompact := rapid.Bool().Draw(t, "mayCompact")
	var script []string
	drawSteps := func(sides []string) {
		for range rapid.IntRange(0, 30).Draw(t, "steps") {
			side := rapid.SampledFrom(sides).Draw(t, "side")
			key := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "key")
			switch kind := rapid.IntRange(0, 11).Draw(t, "kind"); {
			case kind == 11 && mayCompact:
				script = append(script, sides[0]+"compact")
			case kind == 10:
				script = append(script, "snapshot")
			case kind >= 7:
				script = append(script, side+key+"=")
			case hasUniqueValues:
				script = append(script, fmt.Sprintf("%s%s=v%d", side, key, len(script)))
			default:
				script = append(script, fmt.Sprintf("%s%s=v%d", side, key, kind%2))
			}
		}
	}
	drawSteps(rapid.SampledFrom([][]string{{"", "", "", "R:", "K:"}, {"", "", "K:"}, {""}}).Draw(t, "divergence"))
	drawSteps([]string{"K:"})
	t.Log(strings.Join(script, " "))
	return newModel(strings.Join(script, " "))
}

// has reports whether the member has ever applied a write to the key of rec for
// which match is true.
func (s *store) has(rec modelRecord, match func(modelRecord) bool) bool {
	return slices.ContainsFunc(s.records, func(other modelRecord) bool {
		return string(other.Key) == string(rec.Key) && match(other)
	})
}

func isKeyListed(c []lostWrite, rec modelRecord) bool {
	return slices.ContainsFunc(c, func(l lostWrite) bool { return l.record.Key == string(rec.Key) })
}

func TestCompare_AgreesWithModelIfValuesAreUnique(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := drawModel(t, true)
		c := m.compare()
		for _, rec := range m.replaced.retained() {
			i := slices.IndexFunc(c, func(l lostWrite) bool { return *l.record == *rec.stored() })
			isListed, isConfirmed := i >= 0, i >= 0 && c[i].isLossConfirmed
			isOwnDeletion := func(other modelRecord) bool { return other.IsTombstone && !other.isCommon }
			switch {
			case isListed && !isConfirmed && m.kept.compactRevision == 0:
				t.Fatalf("revision %d is unconfirmed without a compaction", rec.ModRevision)
			case rec.isCommon && isConfirmed && (!rec.IsTombstone || !m.replaced.has(rec, isOwnDeletion)):
				// Deletions are alike, so one may be listed in place of another.
				t.Fatalf("revision %d is reported as lost, but both members applied it", rec.ModRevision)
			case rec.isCommon:
			case !rec.IsTombstone && !isListed:
				t.Fatalf("the lost value at revision %d is not listed", rec.ModRevision)
			case rec.IsTombstone && !isKeyListed(c, rec) &&
				m.kept.get(string(rec.Key)) != nil && !m.kept.has(rec, isOwnDeletion):
				t.Fatalf("the lost deletion at revision %d is not listed", rec.ModRevision)
			}
		}
		if m.earlier != nil && !isEarlierState(m.earlier.history(), m.kept.history()) {
			t.Fatal("a snapshot of the kept member is rejected")
		}
	})
}

func TestCompare_AgreesWithModelIfValuesRepeat(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := drawModel(t, false)
		c := m.compare()
		for _, rec := range m.replaced.retained() {
			isListed := isKeyListed(c, rec)
			isSame := func(other modelRecord) bool { return string(other.Value) == string(rec.Value) }
			if !isListed && !rec.IsTombstone && !m.kept.has(rec, isSame) {
				t.Fatalf("the value at revision %d is neither listed nor in the kept history", rec.ModRevision)
			}
			isOwn := func(other modelRecord) bool { return !other.isCommon }
			if isListed && m.kept.compactRevision == 0 && !m.replaced.has(rec, isOwn) {
				t.Fatalf("key %s is listed, but the kept member applied all writes to it", rec.Key)
			}
		}
	})
}

func TestIsEarlierState_RejectsSnapshotOfOtherSide(t *testing.T) {
	for name, script := range map[string]string{
		"another value":                              "R:a=1 K:a=2",
		"another value, since overwritten":           "R:a=1 K:a=2 a=3",
		"another value, which survives a compaction": "R:a=1 K:a=2 K:compact",
		"the same writes in another order":           "R:a=1 b=1 K:a=1",
	} {
		m := newModel(script)
		assert.False(t, isEarlierState(m.replaced.history(), m.kept.history()), name)
	}
}
