package database_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

const lastRevision = 30

// randomLog returns the records of random transactions, oldest first.
func randomLog(rng *rand.Rand) (log []database.Record) {
	latest := map[int]database.Record{}
	for revision := int64(2); revision <= lastRevision; revision++ {
		for _, key := range rng.Perm(8)[:1+rng.IntN(2)] {
			r := database.Record{Key: fmt.Sprint(key), Position: database.Position{Revision: revision}}
			if previous := latest[key]; previous.Version > 0 && rng.IntN(3) == 0 {
				r.IsTombstone = true
			} else {
				r.CreateRevision, r.ModRevision = cmp.Or(previous.CreateRevision, revision), revision
				r.Version, r.ValueHash = previous.Version+1, rng.Uint64N(2)
			}
			latest[key], log = r, append(log, r)
		}
	}
	return log
}

// stateAt returns what a client would read, or the zero value for no key.
func stateAt(log []database.Record, key string, revision int64) (state database.Record) {
	for _, r := range log {
		if r.Key == key && r.Revision <= revision {
			state = r
		}
	}
	if state.IsTombstone {
		return database.Record{}
	}
	return state
}

// replica returns the database of a member that has applied log up to revision, and
// has finished a random part of its compaction.
func replica(rng *rand.Rand, log []database.Record, revision, compacted int64) *database.DB {
	db := &database.DB{Revision: revision, CompactRevision: compacted}
	progress := rng.IntN(len(log))
	for i, r := range log {
		isDeleted := i < progress && r.Revision <= compacted && r != stateAt(log, r.Key, compacted)
		if r.Revision <= revision && !isDeleted {
			db.Records = append(db.Records, &r)
		}
	}
	slices.SortStableFunc(db.Records, func(a, b *database.Record) int { return cmp.Compare(a.Key, b.Key) })
	return db
}

func sourcesOf(dbs ...*database.DB) (sources []database.Source) {
	for i, db := range dbs {
		sources = append(sources, database.Source{DB: db, ID: quorum.MemberID(i + 1), UpTo: db.Revision})
	}
	return sources
}

func compare(sources []database.Source) (findings []divergence.Finding) {
	database.Compare(sources, nil, func(f divergence.Finding) { findings = append(findings, f) })
	return findings
}

func TestCompare_FindsNothingBetweenHealthyMembers(t *testing.T) {
	for seed := range uint64(3000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		log := randomLog(rng)
		var dbs []*database.DB
		for range 2 + rng.IntN(4) {
			revision := 1 + rng.Int64N(lastRevision)
			dbs = append(dbs, replica(rng, log, revision, rng.Int64N(revision+1)))
		}
		sources := sourcesOf(dbs...)
		for i := range sources {
			sources[i].UpTo = min(sources[i].UpTo, 1+rng.Int64N(lastRevision))
		}
		if findings := compare(sources); findings != nil {
			t.Fatalf("seed %d: got %+v", seed, findings)
		}
	}
}

func TestCompare_FindsEveryDifferenceThatClientsCanSee(t *testing.T) {
	for seed := range uint64(3000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		log := randomLog(rng)
		damaged, i := slices.Clone(log), rng.IntN(len(log))
		switch r := &damaged[i]; rng.IntN(4) {
		case 0:
			damaged = slices.Delete(damaged, i, i+1)
		case 1:
			r.IsTombstone = !r.IsTombstone
		case 2:
			r.ValueHash++
		default:
			*[]*int64{&r.Version, &r.Lease, &r.CreateRevision, &r.ModRevision}[rng.IntN(4)]++
		}
		compacted := rng.Int64N(lastRevision + 1)
		findings := compare(sourcesOf(
			replica(rng, damaged, lastRevision, rng.Int64N(compacted+1)),
			replica(rng, log, lastRevision, compacted),
			replica(rng, log, lastRevision, rng.Int64N(compacted+1))))

		const format = "key %s on %v, only in history: %t"
		var got, want string
		for key, revision := log[i].Key, compacted; revision <= lastRevision; revision++ {
			if stateAt(log, key, revision) != stateAt(damaged, key, revision) {
				want = fmt.Sprintf(format, key, []quorum.MemberID{1}, revision < lastRevision)
			}
		}
		for _, f := range findings {
			got += fmt.Sprintf(format, f.Key, f.Judge(f.Members()).Divergent, f.Kind == divergence.ChangedHistory)
		}
		if got != want {
			t.Fatalf("seed %d: got %q, want %q", seed, got, want)
		}
	}
}

func load(contents etcdtest.Database) *database.DB {
	return testutil.Must(read(testutil.Must(etcdtest.EncodeSnapshot(contents))))
}

func put(key string, revision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision, Version: 1}
}

func TestCompare_ComparesUnchangedKeysWithoutCommonRevision(t *testing.T) {
	// The keys of one revision can be in any order.
	old := load(etcdtest.Database{Records: []*mvccpb.KeyValue{put("a", 2), put("b", 2), put("changed", 4)}})
	compacting := load(etcdtest.Database{
		Records:      []*mvccpb.KeyValue{put("b", 2), put("a", 2), put("lost", 3), put("changed", 9)},
		ExtraEntries: map[string]map[string]string{"meta": {"scheduledCompactRev": string(revisionKey(9))}},
	})
	var keys []string
	counts := database.Compare(sourcesOf(old, compacting), nil, func(f divergence.Finding) {
		keys = append(keys, string(f.Key))
	})
	assert.Equal(t, []string{"lost"}, keys)
	assert.Equal(t, int64(3), counts.Keys)
	assert.Equal(t, int64(2), counts.KeysBySource[1])
}

// Source 1 ends at revision 5 and lacks a key that was created at 2. Sources that have compacted
// revision 5 vote together, whichever of the key's records they have kept.
func TestCompare_FindsMissingKeyByCreateRevision(t *testing.T) {
	holding := func(revision, compacted int64) *database.DB {
		return &database.DB{Revision: lastRevision, CompactRevision: compacted, Records: database.Records{{
			Key: "k", Position: database.Position{Revision: revision}, CreateRevision: 2, ModRevision: revision,
		}}}
	}
	lacking := &database.DB{Revision: 5}
	for name, others := range map[string][]*database.DB{
		"all compacted":  {holding(9, 9), holding(12, 12)},
		"some compacted": {holding(2, 0), holding(9, 9), holding(12, 12)},
	} {
		findings := compare(sourcesOf(append([]*database.DB{lacking}, others...)...))
		if assert.Len(t, findings, 1, name) {
			f := findings[0].Judge(findings[0].Members())
			assert.Equal(t, divergence.MissingKey, f.Kind, name)
			assert.Equal(t, []quorum.MemberID{1}, f.Divergent, name)
		}
	}

	// Nothing shows which of two different records the compacted source had.
	findings := compare(sourcesOf(lacking, holding(2, 0), holding(3, 0), holding(9, 9)))
	if assert.Len(t, findings, 1) {
		assert.ElementsMatch(t, []quorum.MemberID{1, 2, 3}, findings[0].Members())
	}
}

func TestCompareAuth_IgnoresOnlyPasswordsAndOrder(t *testing.T) {
	user := func(password string, roles ...string) string {
		u := &authpb.User{Name: []byte("x"), Password: []byte(password), Roles: roles}
		return string(testutil.Must(proto.Marshal(u)))
	}
	role := func(permissions ...*authpb.Permission) string {
		return string(testutil.Must(proto.Marshal(&authpb.Role{Name: []byte("x"), KeyPermission: permissions})))
	}
	a, b := &authpb.Permission{Key: []byte("a")}, &authpb.Permission{Key: []byte("b")}
	for _, tc := range []struct{ bucket, key, first, second, want string }{
		{"authUsers", "x", user("salt", "r"), user("pepper", "r"), ""},
		{"authUsers", "x", user("", "r"), user("", "r", "root"), "user x"},
		{"authRoles", "x", role(a, b), role(b, a, b), ""},
		{"authRoles", "x", role(a), role(b), "role x"},
		{"authRoles", "x", role(a), role(&authpb.Permission{Key: a.Key, RangeEnd: b.Key}), "role x"},
		{"authRoles", "x", role(a), role(&authpb.Permission{Key: a.Key, PermType: 1}), "role x"},
		{"auth", "authRevision", "00000001", "00000002", "revision"},
		{"auth", "authEnabled", "\x00", "\x01", "setting"},
	} {
		with := func(value string) *database.DB {
			return load(etcdtest.Database{ExtraEntries: map[string]map[string]string{tc.bucket: {tc.key: value}}})
		}
		var got string
		for _, f := range database.CompareAuth(sourcesOf(with(tc.first), with(tc.second))) {
			got += f.Subject
		}
		if got != tc.want {
			t.Errorf("%q: got a difference in %q", tc, got)
		}
	}
}

func TestCompare_DatesKeyByFirstUnsharedWrite(t *testing.T) {
	put := func(revision, version int64, value uint64) *database.Record {
		return &database.Record{
			Key: "k", Position: database.Position{Revision: revision}, CreateRevision: 2, ModRevision: revision,
			Content: database.Content{Version: version, ValueHash: value},
		}
	}
	old := put(2, 1, 1)
	deletion := &database.Record{Key: "k", Position: database.Position{Revision: 9, IsTombstone: true}}
	for name, histories := range map[string][2]database.Records{
		"skipped update":   {{old, put(9, 2, 2)}, {old}},
		"skipped deletion": {{old, deletion}, {old}},
		"hot key":          {{old, put(9, 2, 2), put(20, 3, 3)}, {old, put(19, 2, 3)}},
		"renumbered write": {{old, put(5, 2, 2), put(9, 3, 3)}, {old, put(4, 2, 2)}},
	} {
		findings := compare(sourcesOf(&database.DB{Revision: lastRevision, Records: histories[0]},
			&database.DB{Revision: lastRevision, Records: histories[1]}))
		if len(findings) != 1 || findings[0].WriteRevision != 9 {
			t.Errorf("%s: got %+v, want one finding with the write revision 9", name, findings)
		}
	}
}
