package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// trialTimeout limits the duration of one row.
	trialTimeout = 3 * time.Minute

	// minObservation is how long the clients keep writing after an operation,
	// even if they are served. It exceeds the 10 s after which Parallax may
	// change its routing.
	minObservation = 12 * time.Second

	// recoveryTimeout is how much longer they keep writing if one of them is not
	// being served.
	recoveryTimeout = 20 * time.Second

	// The cluster receives these numbers of writes before and after the snapshot
	// is taken. The snapshot therefore has less than half of the cluster's
	// revision, as an old backup would.
	writesBeforeSnapshot = 100
	writesAfterSnapshot  = 150

	// These are the credentials of Parallax's read-only user.
	parallaxUser     = "parallax"
	parallaxPassword = "parallax-password"
)

// A trial is the measurement of one row.
type trial struct {
	row
	opts options
	dir  string // holds the data and logs of the members and of Parallax

	etcd      *cluster.Cluster
	endpoints []string // the endpoints of Parallax and of the direct client
	proxy     *parallax.Process

	proxied, direct *writer
}

// runTrial measures one row on a new cluster.
func runTrial(ctx context.Context, opts options, r row) result {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	res := result{row: r, err: ctx.Err()}
	if res.err != nil {
		return res
	}
	t := &trial{row: r, opts: opts}
	t.dir, res.err = os.MkdirTemp("", "parallax-outages-"+r.scenario.name+"-"+r.auth.name+"-")
	if res.err != nil {
		return res
	}

	res.err = t.setUp(ctx)
	if res.err == nil {
		res.proxied, res.direct, res.err = t.measure(ctx)
	}
	res.err = errors.Join(res.err, t.close())
	if res.verdict().isFailure() {
		res.logDir = t.dir
	} else {
		res.err = os.RemoveAll(t.dir)
	}
	return res
}

// setUp starts the cluster, Parallax and both clients, and waits until both
// clients are served.
func (t *trial) setUp(ctx context.Context) error {
	if err := t.startCluster(ctx); err != nil {
		return fmt.Errorf("start the cluster: %w", err)
	}
	if err := t.startProxy(ctx); err != nil {
		return err
	}
	if err := t.startWriters(ctx); err != nil {
		return err
	}
	if err := t.waitUntilServed(ctx); err != nil {
		return err
	}
	t.proxied.resetOutage()
	t.direct.resetOutage()
	return nil
}

// startCluster starts the members, configures authentication, writes some data
// and saves a snapshot.
func (t *trial) startCluster(ctx context.Context) (err error) {
	t.etcd, err = cluster.Start(ctx, cluster.Options{
		Version:         t.opts.etcdVersion,
		Size:            3 - t.scenario.numFutureMembers,
		Dir:             t.dir,
		ElectionTimeout: time.Second,                 // etcd's default
		ExtraFlags:      []string{"--bcrypt-cost=4"}, // the minimum, to save CPU time
	})
	if err != nil {
		return err
	}
	t.endpoints = append(t.etcd.Endpoints(), t.etcd.FutureEndpoints(t.scenario.numFutureMembers)...)

	if err := t.writeHistory(ctx, writesBeforeSnapshot); err != nil {
		return err
	}
	if t.auth.isEnabled {
		if err := t.enableAuth(ctx); err != nil {
			return err
		}
	}
	if err := t.etcd.WaitApplied(ctx); err != nil {
		return err
	}
	if err := t.etcd.Members[0].SaveSnapshot(ctx, t.snapshotPath()); err != nil {
		return err
	}
	if t.scenario.changesPassword {
		if _, err := t.etcd.Client().UserChangePassword(ctx, parallaxUser, parallaxPassword); err != nil {
			return err
		}
	}
	return t.writeHistory(ctx, writesAfterSnapshot)
}

func (t *trial) snapshotPath() string { return filepath.Join(t.dir, "snapshot.db") }

// writeHistory advances the cluster's revision by n.
func (t *trial) writeHistory(ctx context.Context, n int) error {
	client := t.etcd.Members[0].Client()
	if login, err := client.Authenticate(ctx, cluster.RootUser, cluster.RootPassword); err == nil {
		ctx = cluster.WithToken(ctx, login.Token) // saves a login per write
	}
	var group errgroup.Group
	group.SetLimit(25)
	for i := range n {
		group.Go(func() error {
			_, err := client.Put(ctx, fmt.Sprint("/history/", i%10), "v")
			return err
		})
	}
	return group.Wait()
}

// enableAuth creates a user that can read all keys, and enables authentication.
func (t *trial) enableAuth(ctx context.Context) error {
	const role = "reader"
	password := parallaxPassword
	if t.scenario.changesPassword {
		password = "earlier-password"
	}
	client := t.etcd.Client()
	_, roleErr := client.RoleAdd(ctx, role)
	_, permErr := client.RoleGrantPermission(ctx, role, "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
	_, userErr := client.UserAdd(ctx, parallaxUser, password)
	_, grantErr := client.UserGrantRole(ctx, parallaxUser, role)
	return errors.Join(roleErr, permErr, userErr, grantErr, t.etcd.EnableAuth(ctx))
}

// startProxy starts Parallax without waiting for it. If it has run before, it
// keeps its data directory.
func (t *trial) startProxy(ctx context.Context) (err error) {
	flags := []string{"--data-dir=" + filepath.Join(t.dir, "parallax")}
	if t.auth.parallaxHasUser {
		passwordFile := filepath.Join(t.dir, "password")
		if err := os.WriteFile(passwordFile, []byte(parallaxPassword), 0o600); err != nil {
			return err
		}
		flags = append(flags, "--user="+parallaxUser, "--password-file="+passwordFile)
	}
	opts := parallax.Options{Endpoints: t.endpoints, Flags: flags, SkipReadyWait: true}
	t.proxy, err = parallax.StartBinary(ctx, t.opts.parallaxPath, opts)
	return err
}

func (t *trial) startWriters(ctx context.Context) (err error) {
	config := writerConfig{needsAuth: t.auth.isEnabled, opensNewConns: t.scenario.isProtective}
	config.endpoints, config.prefix = []string{t.proxy.ClientURL}, "/proxied/"
	t.proxied, err = startWriter(ctx, config)
	if err != nil {
		return err
	}
	config.endpoints, config.prefix = t.endpoints, "/direct/"
	t.direct, err = startWriter(ctx, config)
	return err
}

// waitUntilServed waits until the recent writes of both clients have succeeded,
// for at most recoveryTimeout.
func (t *trial) waitUntilServed(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	return wait.Until(ctx, "both clients to be served", func() error {
		for _, w := range []*writer{t.proxied, t.direct} {
			if m := w.measurement(); !m.isRecovered {
				return errors.Join(fmt.Errorf("too few writes to %s have succeeded", w.prefix), m.lastErr)
			}
		}
		return nil
	})
}

// measure performs the scenario and returns what each client experienced.
func (t *trial) measure(ctx context.Context) (proxied, direct measurement, err error) {
	if err := t.scenario.run(t, ctx); err != nil {
		return proxied, direct, err
	}
	wait.Sleep(ctx, minObservation)
	// A client that is still not served is a result, not an error.
	_ = t.waitUntilServed(ctx)
	t.proxied.stop()
	t.direct.stop()
	proxied, direct = t.proxied.measurement(), t.direct.measurement()
	if !t.scenario.isProtective || ctx.Err() != nil {
		return proxied, direct, ctx.Err()
	}

	// A protective scenario leaves only members of the real cluster running.
	i := slices.IndexFunc(t.etcd.Members, (*cluster.Member).Running)
	if i < 0 {
		return proxied, direct, errors.New("no member is running")
	}
	var proxiedErr, directErr error
	proxied.numLost, proxiedErr = t.proxied.countLost(ctx, t.etcd.Members[i])
	direct.numLost, directErr = t.direct.countLost(ctx, t.etcd.Members[i])
	return proxied, direct, errors.Join(proxiedErr, directErr)
}

// servingFollower returns the member that serves the client behind Parallax,
// after making sure that it is not the leader. Scenarios disrupt this member,
// because Parallax would otherwise pass two times in three by chance.
func (t *trial) servingFollower(ctx context.Context) (*cluster.Member, error) {
	id := t.proxied.servingMemberID()
	i := slices.IndexFunc(t.etcd.Members, func(m *cluster.Member) bool { return m.ID == id })
	if i < 0 {
		return nil, fmt.Errorf("the client is served by unknown member %x", id)
	}
	m := t.etcd.Members[i]
	leader, err := t.etcd.Leader(ctx)
	if err != nil || leader != m {
		return m, err
	}
	return m, t.etcd.MoveLeader(ctx, t.etcd.OtherMembers(m)[0])
}

// stopProxyAndWriters stops both clients and Parallax, and saves its log.
func (t *trial) stopProxyAndWriters() error {
	for _, w := range []*writer{t.proxied, t.direct} {
		if w != nil {
			w.stop()
		}
	}
	if t.proxy == nil {
		return nil
	}
	logPath := filepath.Join(t.dir, fmt.Sprintf("parallax-%d.log", t.proxy.PID()))
	err := errors.Join(os.WriteFile(logPath, t.proxy.Log(), 0o600), t.proxy.Close())
	t.proxy = nil
	return err
}

// close stops all processes and deletes the members' data, but not the logs.
func (t *trial) close() error {
	errs := []error{t.stopProxyAndWriters()}
	if t.etcd != nil {
		errs = append(errs, t.etcd.Close())
		for _, m := range t.etcd.Members {
			errs = append(errs, os.RemoveAll(m.DataDir))
		}
	}
	return errors.Join(errs...)
}
