// Package inject makes one member of a running cluster diverge from its peers,
// and verifies that Parallax reports the divergence correctly.
//
// A [Scenario] is a fault, such as a changed value or a skipped log entry,
// together with the findings that Parallax is expected to report for it. The
// ground truth is the data that the members actually store, read directly from
// each of them.
//
//	s := inject.Scenarios()[0]
//	err := s.Inject(ctx, c, c.Members[1], true)
//	for _, finding := range s.Findings {
//		_, err = finding.WaitForDetection(ctx, p, c, "m2")
//	}
//	err = s.CheckNoFalseReports(p, "m2")
package inject

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// A Scenario is one way to make a member diverge. Most scenarios write some
// keys, stop the member, edit its database, and restart it.
type Scenario struct {
	// ID is the short name of the scenario, which is used in test names and
	// flags.
	ID string

	// Description summarizes the fault for reports.
	Description string

	Expectations

	// Prefix is the prefix of the keys that diverge. Parallax finds them when a
	// client reads them or when its background scan reaches them.
	Prefix string

	// injectOnline, if non-nil, makes the member diverge by sending it
	// requests. The member is then not stopped, and the remaining fields are
	// unused.
	injectOnline func(ctx context.Context, member *clientv3.Client) error

	// beforeStop performs the last writes before the member is stopped.
	beforeStop func(context.Context, *injection) error

	// editDB modifies the database of the stopped member.
	editDB func(in *injection, dbPath string) error

	// whileStopped, if non-nil, writes through another member while the edited
	// member is down.
	whileStopped func(ctx context.Context, peer *clientv3.Client) error

	// afterRestart, if non-nil, sends requests through another member after the
	// edited member has caught up.
	afterRestart func(ctx context.Context, in *injection, peer *clientv3.Client) error

	// reappliesEntries means that the edit makes the member apply raft entries
	// twice, which should leave its revision ahead of its peers.
	reappliesEntries bool
}

// An injection holds the state that the steps of a scenario share during one
// attempt to inject its fault.
type injection struct {
	cluster *cluster.Cluster
	leaseID clientv3.LeaseID // set by scenarios that grant a lease
}

const maxInjectAttempts = 3

// errEditHadNoEffect means that the member is still consistent with its peers,
// although its database was edited.
var errEditHadNoEffect = errors.New(
	"the reapplied entries did not change the revision; they may have been lease expiries or an election")

// Inject makes m diverge from the other members of c. No other client may write to the cluster
// during the call. If replaying entries happens to leave m consistent, Inject starts over, up to
// three attempts in all.
//
// If edit is false, Inject performs the same writes and restart but does not
// edit the database, which makes the run a control. [Issue18667Scenario]
// ignores edit.
func (s Scenario) Inject(ctx context.Context, c *cluster.Cluster, m *cluster.Member, edit bool) (err error) {
	for range maxInjectAttempts {
		err = s.tryInject(ctx, c, m, edit)
		if !errors.Is(err, errEditHadNoEffect) {
			break
		}
	}
	return err
}

// tryInject runs the scenario's steps once. It returns errEditHadNoEffect if another attempt is
// needed.
func (s Scenario) tryInject(ctx context.Context, c *cluster.Cluster, m *cluster.Member, edit bool) error {
	in := &injection{cluster: c}
	// Surround the affected keys with consistent ones. Parallax does not compare
	// a range read that returned no keys, and an extra key has to lie between
	// the keys that the read did return.
	if err := in.put(ctx, s.Prefix+"a", s.Prefix+"z"); err != nil {
		return err
	}
	if s.injectOnline != nil {
		return s.injectOnline(ctx, m.Client())
	}

	if err := s.beforeStop(ctx, in); err != nil {
		return err
	}
	if err := c.WaitApplied(ctx); err != nil {
		return err
	}
	if err := m.Stop(); err != nil {
		return err
	}

	if edit {
		if err := s.editDB(in, m.DBPath()); err != nil {
			return err
		}
	}
	peer := c.OtherMembers(m)[0].Client()
	if s.whileStopped != nil {
		if err := s.whileStopped(ctx, peer); err != nil {
			return err
		}
	}

	if err := m.Start(ctx); err != nil {
		return err
	}
	if err := c.WaitApplied(ctx); err != nil {
		return err
	}
	if edit && s.reappliesEntries {
		truth, err := ReadGroundTruth(ctx, c, s.Prefix)
		if err != nil {
			return err
		}
		if truth.Revisions[m.Name] == truth.MinRevision {
			return errEditHadNoEffect // the member should be ahead of its peers
		}
	}

	if s.afterRestart != nil {
		return s.afterRestart(ctx, in, peer)
	}
	return nil
}

// put writes a new, unique value to each key.
func (in *injection) put(ctx context.Context, keys ...string) error {
	for _, key := range keys {
		if _, err := in.cluster.Put(ctx, key, fmt.Sprint("value ", time.Now().UnixNano())); err != nil {
			return err
		}
	}
	return nil
}
