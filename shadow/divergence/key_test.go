package divergence

import (
	"slices"
	"testing"
)

func TestDifferingFields(t *testing.T) {
	for _, tt := range []struct {
		name string
		a, b *KV
		want string
	}{
		{"both missing", nil, nil, ""},
		{"equal", &KV{Value: []byte("a"), Version: 1}, &KV{Value: []byte("a"), Version: 1}, ""},
		{"one missing", &KV{Version: 1}, nil, "present"},
		{"value", &KV{Value: []byte("a")}, &KV{Value: []byte("b")}, "value"},
		{"revisions", &KV{CreateRevision: 1, ModRevision: 1}, &KV{}, "create_revision,mod_revision"},
		{"version and lease", &KV{}, &KV{Version: 1, Lease: 1}, "version,lease"},
	} {
		if got := DifferingFields(tt.a, tt.b).String(); got != tt.want {
			t.Errorf("%s: DifferingFields() = %q, want %q", tt.name, got, tt.want)
		}
	}
}

func TestGroup_WithoutValue(t *testing.T) {
	kv := &KV{Key: []byte("k"), Value: []byte("secret"), CreateRevision: 2, ModRevision: 5, Version: 3, Lease: 7}
	original := Group{Members: ids{1, 2}, State: State{KV: kv}}
	got := original.WithoutValue([]byte("hash key"))

	if got.KV.Key != nil || got.KV.Value != nil {
		t.Errorf("the copy still has the key or the value: %+v", got.KV)
	}
	if fields := DifferingFields(got.KV, kv); fields != FieldValue {
		t.Errorf("the copy differs from the original in %q, want only the value", fields)
	}
	if got.Revision != kv.ModRevision || got.Digest.Size != len("secret") {
		t.Errorf("revision = %d and size = %d, want 5 and 6", got.Revision, got.Digest.Size)
	}
	if got.Digest == original.WithoutValue([]byte("another hash key")).Digest {
		t.Error("the digest does not depend on the hash key")
	}

	got.Members[0] = 9
	if !slices.Equal(original.Members, ids{1, 2}) {
		t.Error("the copy shares its members with the original")
	}
}

func TestState_DifferingFields(t *testing.T) {
	value := []byte("a")
	for _, tt := range []struct {
		name string
		a, b *KV
		want FieldMask
	}{
		{"both missing", nil, nil, 0},
		{"revisions", &KV{Value: value, CreateRevision: 2, ModRevision: 3}, &KV{Value: value}, revisionFields},
		{"missing and empty", nil, &KV{}, FieldPresence},
		{"values of the same size", &KV{Value: value}, &KV{Value: []byte("b")}, FieldValue},
		{"version", &KV{Version: 1}, &KV{Version: 2}, FieldVersion},
		{"lease", &KV{Lease: 1}, &KV{}, FieldLease},
	} {
		a, b := Group{State: State{KV: tt.a}}, Group{State: State{KV: tt.b}}
		if got := a.DifferingFields(b.State); got != tt.want {
			t.Errorf("%s: DifferingFields() = %v, want %v", tt.name, got, tt.want)
		}
		if got := a.WithoutValue(nil).DifferingFields(b.WithoutValue(nil).State); got != tt.want {
			t.Errorf("%s: without values, DifferingFields() = %v, want %v", tt.name, got, tt.want)
		}
	}
}
