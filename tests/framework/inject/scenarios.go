package inject

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
)

// These are the keys and key prefixes that the scenarios write to.
const (
	editedPrefix   = "/edited/"
	editedKey      = editedPrefix + "key"
	droppedPrefix  = "/dropped/"
	skippedPrefix  = "/skipped/"
	repeatedPrefix = "/repeated/"
	leasedPrefix   = "/leased/"
	txnPrefix      = "/18667/"

	// sentinelKey is written just before a member is stopped, so that the
	// database edit does not touch the latest record and change the revision.
	sentinelKey = "/last"
)

// consistentIndexShift is the number of raft entries that a member skips or
// applies twice when its consistent index is edited.
const consistentIndexShift = 5

// leaseTTLSeconds is longer than any test, so that no lease expires on its own.
const leaseTTLSeconds = 600

// Scenarios returns all scenarios that edit a member's database. Unlike
// [Issue18667Scenario], they do not depend on a bug in etcd.
func Scenarios() []Scenario {
	return slices.Concat(keyScenarios(), revisionScenarios(), leaseScenarios())
}

// Issue18667Scenario returns a scenario that makes a running member diverge by
// sending it the transaction from etcd issue 18667. It requires etcd 3.6.18 or
// earlier.
func Issue18667Scenario() Scenario {
	return Scenario{
		ID:          "18667",
		Description: "a client's transaction, a put with a get at a future revision",
		Prefix:      txnPrefix,
		Expectations: Expectations{
			RevisionsDiverge: true,
			Findings: []ExpectedFinding{
				ExpectKeys(txnPrefix, divergence.MissingKey),
				ExpectRevisionGap(RevisionDetectionTarget),
			},
		},
		injectOnline: func(ctx context.Context, client *clientv3.Client) error {
			if err := fault.ReproduceIssue18667(ctx, client, txnPrefix+"a", txnPrefix+"put", "v"); err != nil {
				return err
			}
			// Defragment to make the member persist its consistent index. If it
			// were killed before that, it would replay the entry with the same
			// result as its peers, and the divergence would disappear.
			_, err := client.Defragment(ctx, client.Endpoints()[0])
			return err
		},
	}
}

// keyScenarios returns the scenarios that corrupt a single key and leave the
// member's revision unchanged.
func keyScenarios() []Scenario {
	expectKey := func(mismatchKind divergence.Kind) Expectations {
		return Expectations{Findings: []ExpectedFinding{ExpectKeys(editedPrefix, mismatchKind)}}
	}
	return []Scenario{
		{
			ID:           "value",
			Description:  "a record's value changed",
			Prefix:       editedPrefix,
			Expectations: expectKey(divergence.ChangedKey),
			beforeStop:   writeEditedKey,
			editDB:       func(_ *injection, db string) error { return fault.ChangeValue(db, editedKey, "other") },
		},
		{
			ID:           "records",
			Description:  "all records of a key deleted",
			Prefix:       editedPrefix,
			Expectations: expectKey(divergence.MissingKey),
			beforeStop:   writeEditedKey,
			editDB:       func(_ *injection, db string) error { return fault.DeleteKey(db, editedKey) },
		},
		{
			ID:           "ghost",
			Description:  "a key added that nobody wrote",
			Prefix:       editedPrefix,
			Expectations: expectKey(divergence.ExtraKey),
			beforeStop:   writeSentinelKey,
			editDB:       func(_ *injection, db string) error { return fault.AddPhantomKey(db, editedKey, "boo") },
		},
		{
			ID:           "tombstone",
			Description:  "a deletion removed",
			Prefix:       editedPrefix,
			Expectations: expectKey(divergence.ExtraKey),
			beforeStop:   writeAndDeleteEditedKey,
			editDB:       func(_ *injection, db string) error { return fault.DeleteTombstone(db, editedKey) },
		},
	}
}

// revisionScenarios returns the scenarios that leave a member at a different
// revision than its peers.
func revisionScenarios() []Scenario {
	expectGap := Expectations{
		RevisionsDiverge: true,
		Findings:         []ExpectedFinding{ExpectRevisionGap(RevisionDetectionTarget)},
	}
	return []Scenario{
		{
			ID:           "newest",
			Description:  "the newest record deleted",
			Prefix:       droppedPrefix,
			Expectations: expectGap,
			beforeStop:   func(ctx context.Context, in *injection) error { return in.put(ctx, droppedPrefix+"key") },
			editDB:       func(_ *injection, db string) error { return fault.DropLatestRevision(db) },
		},
		{
			ID: "index-ahead",
			Description: fmt.Sprintf("consistent_index +%d while stopped: entries skipped, as in etcd issue 13766",
				consistentIndexShift),
			Prefix:       skippedPrefix,
			Expectations: expectGap,
			beforeStop:   writeSentinelKey,
			editDB: func(_ *injection, db string) error {
				return fault.ShiftConsistentIndex(db, consistentIndexShift)
			},
			whileStopped: func(ctx context.Context, peer *clientv3.Client) error {
				return writeKeysForIndexShift(ctx, peer, skippedPrefix)
			},
		},
		{
			ID: "index-back",
			Description: fmt.Sprintf("consistent_index −%d: entries applied twice, as in etcd issue 14685",
				consistentIndexShift),
			Prefix:           repeatedPrefix,
			Expectations:     expectGap,
			reappliesEntries: true,
			beforeStop: func(ctx context.Context, in *injection) error {
				return writeKeysForIndexShift(ctx, in.cluster.Client(), repeatedPrefix)
			},
			editDB: func(_ *injection, db string) error {
				return fault.ShiftConsistentIndex(db, -consistentIndexShift)
			},
		},
	}
}

// leaseScenarios returns the scenarios in which a member loses a lease.
func leaseScenarios() []Scenario {
	deleteLease := func(in *injection, db string) error { return fault.DeleteLease(db, int64(in.leaseID)) }
	return []Scenario{
		{
			ID:           "lease",
			Description:  "a lease deleted: its key is there, and no longer ends with it",
			Prefix:       leasedPrefix,
			Expectations: Expectations{Findings: []ExpectedFinding{ExpectLeases()}},
			beforeStop:   writeLeasedKey,
			editDB:       deleteLease,
		},
		{
			ID:          "lease-revoked",
			Description: "a lease deleted, and then revoked by a client: its key stays there",
			Prefix:      leasedPrefix,
			Expectations: Expectations{
				RevisionsDiverge: true,
				Findings: []ExpectedFinding{
					ExpectKeys(leasedPrefix, divergence.ExtraKey),
					ExpectRevisionGap(RevisionDetectionTarget),
				},
			},
			beforeStop: writeLeasedKey,
			editDB:     deleteLease,
			afterRestart: func(ctx context.Context, in *injection, peer *clientv3.Client) error {
				_, err := peer.Revoke(ctx, in.leaseID)
				return err
			},
		},
	}
}

func writeSentinelKey(ctx context.Context, in *injection) error { return in.put(ctx, sentinelKey) }

func writeEditedKey(ctx context.Context, in *injection) error {
	return in.put(ctx, editedKey, sentinelKey)
}

func writeAndDeleteEditedKey(ctx context.Context, in *injection) error {
	if err := in.put(ctx, editedKey); err != nil {
		return err
	}
	if _, err := in.cluster.Client().Delete(ctx, editedKey); err != nil {
		return err
	}
	return writeSentinelKey(ctx, in)
}

// writeLeasedKey grants a lease, records its ID, and attaches a key to it.
func writeLeasedKey(ctx context.Context, in *injection) error {
	client := in.cluster.Client()
	lease, err := client.Grant(ctx, leaseTTLSeconds)
	if err != nil {
		return err
	}
	in.leaseID = lease.ID
	if _, err := client.Put(ctx, leasedPrefix+"key", "v", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	return writeSentinelKey(ctx, in)
}

// writeKeysForIndexShift writes the raft entries that a member will skip or
// apply twice. It writes twice as many keys as the index is shifted by, because
// an election may add entries that do not write a key.
func writeKeysForIndexShift(ctx context.Context, client *clientv3.Client, prefix string) error {
	for i := range 2 * consistentIndexShift {
		if _, err := client.Put(ctx, fmt.Sprintf("%s%02d", prefix, i), "v"); err != nil {
			return err
		}
	}
	return nil
}
