package divergence

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"slices"
	"strings"
)

// A KV is the record that a member stores for a key. The fields correspond to
// those of etcd's mvccpb.KeyValue.
type KV struct {
	Key, Value                                  []byte
	CreateRevision, ModRevision, Version, Lease int64
}

// A ValueDigest represents a value, which may be secret. It shows whether two
// values are equal, but does not allow short values to be guessed (the
// confidentiality guarantee in docs/design/guarantees.md).
type ValueDigest struct {
	Size int
	Hash [digestHashSize]byte // truncated HMAC-SHA-256
}

const digestHashSize = 16

// DigestValue returns the digest of a value. hashKey is the HMAC key.
func DigestValue(value, hashKey []byte) ValueDigest {
	mac := hmac.New(sha256.New, hashKey)
	mac.Write(value)
	return ValueDigest{Size: len(value), Hash: [digestHashSize]byte(mac.Sum(nil))}
}

// WithoutValue returns a copy of g that can be kept for a long time, because it
// holds no value and shares no mutable memory with g. If the group has a record,
// the copy has it without its key and value, and has Digest and Revision set.
func (g Group) WithoutValue(hashKey []byte) Group {
	g.Members = slices.Clone(g.Members)
	if g.KV == nil {
		return g
	}

	kv := *g.KV
	g.Digest = DigestValue(kv.Value, hashKey)
	g.Revision = kv.ModRevision
	kv.Key, kv.Value = nil, nil
	g.KV = &kv
	return g
}

// DifferingFields returns the fields in which two states of a key differ. Either
// both or neither must have a digest in place of the value.
func (s State) DifferingFields(other State) FieldMask {
	fields := DifferingFields(s.KV, other.KV)
	if fields != FieldPresence && s.Digest != other.Digest {
		fields |= FieldValue
	}
	return fields
}

// MaxCreateRevision returns the highest create revision that any member has for the key, or 0 if no
// member has a record. Output uses it to identify a key whose name is redacted.
//
// The maximum does not depend on which healthy members were compared. It also tells keys apart: a
// member that skipped the creation of key A at revision 45 gives revision 45 to the next key, B,
// but the other members give B revision 46.
func (d Finding) MaxCreateRevision() (revision int64) {
	for _, g := range d.Groups {
		if g.KV != nil {
			revision = max(revision, g.KV.CreateRevision)
		}
	}
	return revision
}

// DiffersOnlyInRevisions reports whether the members agree on the key's value,
// version and lease, and differ only in its create or mod revision. After a
// member skips a log entry, this is true of every key that is written later. The
// result is meaningful only for the key comparison.
func (d Finding) DiffersOnlyInRevisions() bool {
	return d.Fields&^revisionFields == 0
}

const revisionFields = FieldCreateRevision | FieldModRevision

// A FieldMask is a set of the fields of a key's record.
type FieldMask uint8

// The fields in which two members' records of a key can differ. FieldPresence
// means that only one of the members has the key, in which case there are no
// other fields to compare.
const (
	FieldPresence FieldMask = 1 << iota
	FieldValue
	FieldCreateRevision
	FieldModRevision
	FieldVersion
	FieldLease
)

var fieldNames = [...]string{"present", "value", "create_revision", "mod_revision", "version", "lease"}

// Names returns the names of the fields in f, in the order of the constants.
func (f FieldMask) Names() []string {
	var names []string
	for i, name := range fieldNames {
		if f&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return names
}

// String returns the names of the fields in f, separated by commas.
func (f FieldMask) String() string { return strings.Join(f.Names(), ",") }

// DifferingFields returns the fields in which a and b differ. A nil record
// stands for a key that does not exist.
func DifferingFields(a, b *KV) FieldMask {
	if (a == nil) != (b == nil) {
		return FieldPresence
	}
	if a == nil {
		return 0
	}

	var fields FieldMask
	if !bytes.Equal(a.Value, b.Value) {
		fields |= FieldValue
	}
	if a.CreateRevision != b.CreateRevision {
		fields |= FieldCreateRevision
	}
	if a.ModRevision != b.ModRevision {
		fields |= FieldModRevision
	}
	if a.Version != b.Version {
		fields |= FieldVersion
	}
	if a.Lease != b.Lease {
		fields |= FieldLease
	}
	return fields
}
