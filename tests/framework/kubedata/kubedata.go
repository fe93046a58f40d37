// Package kubedata generates data with the key names and value sizes of a Kubernetes cluster.
//
// It writes etcd's database file directly, which is much faster than loading the keys through
// etcd. The data is deterministic, so a test can tell what a key should contain without keeping
// the values in memory.
//
//	data := kubedata.OfSize(200 << 20)
//	err := data.WriteSnapshot(ctx, path)
//	err = c.RestoreSnapshot(ctx, path) // c is a *cluster.Cluster
//	key := kubedata.Secret.Key(0)
//
// Near 2 GiB and above, the members need a higher --quota-backend-bytes.
package kubedata

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
)

// Prefix is the common prefix of all generated keys.
const Prefix = "/registry/"

// FullSize is the size in bytes of a large production database, which has about 600,000 keys.
const FullSize = 2 << 30

const (
	numNamespaces        = 500
	servicesPerNamespace = 50
)

// A Kind is a type of object. The objects of each kind are numbered from 0.
type Kind int

// These are the kinds of objects.
const (
	Pod    Kind = iota // 8 KB
	Event              // 600 bytes, attached to a lease
	Secret             // 1 MB
	Other              // 2 KB; a ConfigMap, a ReplicaSet or similar
)

var valueSizes = [...]int{Pod: 8000, Event: 600, Secret: 1_000_000, Other: 2000}

var otherResources = []string{
	"configmaps", "deployments", "endpointslices", "leases", "replicasets", "serviceaccounts", "services/specs",
}

// Key returns the key of object i, such as "/registry/pods/team-017/service-42-9f3a61c0-0b7e2".
// As in a real cluster, the order of the keys is unrelated to the order of their creation.
func (k Kind) Key(i int) string {
	random := hash(int(k), i)
	namespace := int(binary.BigEndian.Uint32(random[0:]) % numNamespaces)
	service := int(binary.BigEndian.Uint32(random[4:]) % servicesPerNamespace)

	// The Pods of a service share the hash of their template.
	template := hash(namespace, service)
	// Multiplying by an odd number permutes the low 20 bits, so suffixes look random but never collide.
	const mask = 1<<20 - 1
	suffix := i&^mask | (i*0x9e377)&mask
	name := fmt.Sprintf("team-%03d/service-%d-%x-%05x", namespace, service, template[:4], suffix)

	switch k {
	case Pod:
		return Prefix + "pods/" + name
	case Event:
		return fmt.Sprintf("%sevents/%s.18%x", Prefix, name, random[8:15])
	case Secret:
		return Prefix + "secrets/" + name
	default:
		return Prefix + otherResources[i%len(otherResources)] + "/" + name
	}
}

// Value returns the value of object i at the given version. Versions start at 1. The bytes are
// pseudorandom, so they don't compress, and kube-apiserver cannot decode them.
func (k Kind) Value(i, version int) []byte {
	value := make([]byte, valueSizes[k])
	_, _ = rand.NewChaCha8(hash(int(k), i, version)).Read(value) // never fails
	return value
}

func hash(numbers ...int) [sha256.Size]byte {
	var encoded []byte
	for _, n := range numbers {
		encoded = binary.AppendVarint(encoded, int64(n))
	}
	return sha256.Sum256(encoded)
}

// A Set describes a database by the number of objects of each kind. The zero value is an empty
// database. Use [OfSize] for realistic proportions.
type Set struct {
	Pods, Events, Secrets, Others int

	// UpdatedPods is the number of Pods, starting with Pod 0, that are at version 2. Their first
	// version remains in the history. It must not exceed Pods.
	UpdatedPods int

	// BusyEvents is the number of events, starting with event 0, that are each updated BusyUpdates times
	// after all other writes. It must not exceed Events.
	BusyEvents, BusyUpdates int

	// Leases is the number of leases that the events share. If it is zero, events have no lease.
	Leases int
}

// OfSize returns a set whose file has roughly the given number of bytes. It has at least one object
// of each kind, so the file is never smaller than 1 MB.
func OfSize(bytes int64) Set {
	scale := func(atFullSize int64) int { return int(max(1, atFullSize*bytes/FullSize)) }
	return Set{
		Pods:        scale(100_000),
		Events:      scale(350_000),
		Secrets:     scale(100),
		Others:      scale(150_000),
		UpdatedPods: scale(30_000),
		Leases:      scale(350), // kube-apiserver attaches up to 1,000 events to a lease
	}
}

// counts returns the number of objects, indexed by kind.
func (s Set) counts() []int {
	return []int{Pod: s.Pods, Event: s.Events, Secret: s.Secrets, Other: s.Others}
}

// NumKeys returns the number of keys in the set.
func (s Set) NumKeys() int { return s.Pods + s.Events + s.Secrets + s.Others }

// Keys returns all keys in ascending order.
func (s Set) Keys() []string {
	keys := make([]string, 0, s.NumKeys())
	for kind, count := range s.counts() {
		for i := range count {
			keys = append(keys, Kind(kind).Key(i))
		}
	}
	slices.Sort(keys)
	return keys
}
