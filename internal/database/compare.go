package database

import (
	"cmp"
	"crypto/rand"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Source is a database that takes part in a comparison.
type Source struct {
	*DB
	// ID stands for the source in findings. A file needs one that no member has.
	ID quorum.MemberID
	// UpTo is the last revision to compare. It must not exceed DB.Revision.
	UpTo int64
}

// Counts says how much of each [Source] was compared with at least one other.
type Counts struct {
	// Keys counts the keys that were compared, and exist in some source.
	Keys int64
	// KeysBySource counts the keys whose record at Source.UpTo was compared.
	KeysBySource map[quorum.MemberID]int64
}

// A cursor holds the current key of one source.
type cursor struct {
	Source
	history   History
	remaining Records
	// record is the state of the key at the revision that is being compared.
	record *Record
	// isCompared is set once the record at UpTo has been compared.
	isCompared bool
}

// seek sets c.record to the state at revision, and reports whether that is known.
// Below its compaction, a source knows only the keys that were not written again.
func (c *cursor) seek(revision int64) bool {
	c.record = c.history.at(max(revision, c.CompactRevision))
	return revision >= c.CompactRevision || (c.record != nil && c.record.Revision <= revision)
}

// Compare calls found, in key order, for each key with the given prefix whose
// history differs. Each source is compared with the others as far as both reach.
// The findings are not judged, and hold no values.
func Compare(sources []Source, prefix []byte, found func(verify.Finding)) Counts {
	var revisions []int64
	for _, s := range sources {
		revisions = append(revisions, s.UpTo)
	}
	// The lowest revision has the most sources, and so the best chance of a majority.
	slices.Sort(revisions)
	revisions = slices.Compact(revisions)

	var known []*cursor
	return merge(sources, prefix, func(key string, cursors []*cursor) {
		var first *verify.Finding
		for _, revision := range revisions {
			known = known[:0]
			for _, c := range cursors {
				if c.UpTo >= revision && c.seek(revision) {
					known = append(known, c)
				}
			}
			if f := compareRecords(key, known, revision); f != nil {
				found(*preferRenumbered(f, known))
				return
			}
			first = cmp.Or(first, compareOldRecords(key, known, revision))
		}
		if first != nil {
			found(*first)
		}
	})
}

// CompareLatest is like [Compare] for sources that gave different revisions to the
// same writes. It compares only the state of each key at each source's own UpTo.
func CompareLatest(sources []Source, prefix []byte, found func(verify.Finding)) Counts {
	var known []*cursor
	return merge(sources, prefix, func(key string, cursors []*cursor) {
		known = known[:0]
		var highest int64
		for _, c := range cursors {
			if c.seek(c.UpTo) {
				known = append(known, c)
				highest = max(highest, c.UpTo)
			}
		}
		if f := compareRecords(key, known, highest); f != nil {
			found(*f)
		}
	})
}

// merge calls visit for each key that any source has a record of.
func merge(sources []Source, prefix []byte, visit func(key string, cursors []*cursor)) Counts {
	counts := Counts{KeysBySource: map[quorum.MemberID]int64{}}
	var cursors []*cursor
	for _, s := range sources {
		cursors = append(cursors, &cursor{Source: s, remaining: s.Records.WithPrefix(prefix)})
	}
	for {
		key := ""
		for _, c := range cursors {
			if len(c.remaining) > 0 && (key == "" || c.remaining[0].Key < key) {
				key = c.remaining[0].Key
			}
		}
		if key == "" {
			return counts
		}
		for _, c := range cursors {
			c.history, c.remaining = c.remaining.cut(key)
			c.isCompared = false
		}
		visit(key, cursors)

		isCompared := false
		for _, c := range cursors {
			if c.isCompared {
				counts.KeysBySource[c.ID]++
				isCompared = true
			}
		}
		if isCompared {
			counts.Keys++
		}
	}
}

// compareRecords returns a finding if the current records of the cursors differ.
func compareRecords(key string, cursors []*cursor, revision int64) *verify.Finding {
	if len(cursors) < 2 {
		return nil
	}
	differs := false
	for _, c := range cursors {
		c.isCompared = c.isCompared || (c.record != nil && c.record == c.history.at(c.UpTo))
		differs = differs || !c.record.equal(cursors[0].record)
	}
	if !differs {
		return nil
	}

	f := &verify.Finding{Rule: verify.RuleKey, Key: []byte(key), Revision: revision}
	f.WriteRevision = firstUnsharedWrite(cursors)
	var records []*Record
	for _, c := range cursors {
		i := slices.IndexFunc(records, c.record.equal)
		if i < 0 {
			i = len(records)
			records = append(records, c.record)
			f.Groups = append(f.Groups, verify.Group{State: c.record.state()})
			f.Fields |= f.Groups[i].DifferingFields(f.Groups[0].State)
		}
		f.Groups[i].Members = append(f.Groups[i].Members, c.ID)
	}
	slices.SortStableFunc(f.Groups, func(a, b verify.Group) int { return len(b.Members) - len(a.Members) })
	return f
}

// firstUnsharedWrite returns the revision of the oldest record that some source lacks
// under any revision, or zero if there is none since the latest compaction.
func firstUnsharedWrite(cursors []*cursor) (revision int64) {
	var compacted int64
	for _, c := range cursors {
		compacted = max(compacted, c.CompactRevision)
	}
	for _, c := range cursors {
		has := map[Content]bool{}
		for _, r := range c.history {
			has[r.Content] = true
		}
		isUnshared := func(r *Record) bool { return r.Revision > compacted && !has[r.Content] }
		for _, other := range cursors {
			if i := slices.IndexFunc(other.history, isUnshared); i >= 0 {
				revision = min(cmp.Or(revision, math.MaxInt64), other.history[i].Revision)
			}
		}
	}
	return revision
}

// compareOldRecords returns a finding for the first revision, up to the given one,
// at which the histories differ. It overwrites cursors.
func compareOldRecords(key string, cursors []*cursor, upTo int64) *verify.Finding {
	cursors = slices.DeleteFunc(cursors, func(c *cursor) bool { return c.CompactRevision > upTo })
	var revision int64
	for _, c := range cursors {
		revision = max(revision, c.CompactRevision)
	}
	for revision < upTo {
		next := upTo
		for _, c := range cursors {
			c.seek(revision)
			if n := c.history.CountUpTo(revision); n < len(c.history) {
				next = min(next, c.history[n].Revision)
			}
		}
		if f := compareRecords(key, cursors, revision); f != nil {
			f.Kind = verify.ChangedHistory
			return f
		}
		revision = next
	}
	return nil
}

// preferRenumbered relabels f if the sources that seem to lack the newest write have
// it at a later revision, as they do after another has skipped a log entry.
func preferRenumbered(f *verify.Finding, cursors []*cursor) *verify.Finding {
	newest := &Record{}
	for _, c := range cursors {
		if n := c.history.CountUpTo(f.Revision); n > 0 && c.history[n-1].Revision > newest.Revision {
			newest = c.history[n-1]
		}
	}
	for _, c := range cursors {
		fromCurrent := c.history[max(0, c.history.CountUpTo(f.Revision)-1):]
		if !slices.ContainsFunc(fromCurrent, func(r *Record) bool { return r.Content == newest.Content }) {
			return f
		}
	}
	if !newest.IsTombstone {
		f.Kind = verify.KeyRevisionMismatch
	}
	return f
}

// digestKey hides the hashes in findings, because maphash is not cryptographic.
var digestKey = []byte(rand.Text())

func digest(valueHash uint64, size int) verify.ValueDigest {
	d := verify.DigestValue(byteOrder.AppendUint64(nil, valueHash), digestKey)
	d.Size = size
	return d
}

func (r *Record) state() verify.State {
	if r == nil {
		return verify.State{}
	}
	return verify.State{
		KV: &verify.KV{
			CreateRevision: r.CreateRevision, ModRevision: r.ModRevision, Version: r.Version, Lease: r.Lease,
		},
		Digest:   digest(r.ValueHash, r.ValueSize),
		Revision: r.ModRevision,
	}
}

// CompareAuth returns a finding for each item of [DB.Auth] that differs. That is a
// divergence only if the sources are known to reflect the same log entries.
func CompareAuth(sources []Source) []verify.Finding {
	return compareItems(sources, verify.RuleAuth, func(db *DB) map[string]verify.State {
		states := map[string]verify.State{}
		for name, number := range db.Auth {
			switch name {
			case authRevision:
				states[name] = verify.State{Revision: int64(number)}
			case authSetting:
				states[name] = verify.State{IsAuthEnabled: true}
			default:
				states[name] = verify.State{Digest: digest(number, 0)}
			}
		}
		return states
	})
}

// CompareLeases is like [CompareAuth] for the leases and their TTLs.
func CompareLeases(sources []Source) []verify.Finding {
	return compareItems(sources, verify.RuleLease, func(db *DB) map[string]verify.State {
		states := map[string]verify.State{}
		for id, ttl := range db.LeaseTTLs {
			states[strconv.FormatUint(uint64(id), 16)] = verify.State{IsListed: true, LeaseTTL: ttl}
		}
		return states
	})
}

func compareItems(sources []Source, rule verify.Rule, itemsOf func(*DB) map[string]verify.State) []verify.Finding {
	items := make([]map[string]verify.State, len(sources))
	var subjects []string
	for i, s := range sources {
		items[i] = itemsOf(s.DB)
		subjects = slices.AppendSeq(subjects, maps.Keys(items[i]))
	}
	slices.Sort(subjects)

	var findings []verify.Finding
	for _, subject := range slices.Compact(subjects) {
		var groups []verify.Group
		for i, s := range sources {
			groups = verify.AddToGroup(groups, s.ID, items[i][subject])
		}
		if len(groups) > 1 {
			findings = append(findings, verify.Finding{Rule: rule, Subject: subject, Groups: groups})
		}
	}
	return findings
}
