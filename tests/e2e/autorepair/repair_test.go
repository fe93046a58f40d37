// Package autorepair tests "parallax repair" without --manual, where it stops
// and starts etcd itself: under a real systemd, and under a real kubelet.
//
// Each test has one machine. Its own member, m1, diverges. The members m2 and m3
// stand for other hosts, and are units that Parallax does not know.
package autorepair

import (
	"context"
	"crypto/tls"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/systemd"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// The member that serves the transaction of etcd issue 18667 lacks missingKey.
// Only that member then writes lostKey.
const (
	missingKey = "/missing"
	lostKey    = "/lost"
)

// An environment is a machine with a cluster of three members.
type environment struct {
	*systemd.Machine
	scheme, ip string
	clients    []*clientv3.Client // of m1, m2 and m3

	writers *harness.StrictClients
	// acknowledged is the set of keys that m2 or m3 has acknowledged.
	acknowledged sync.Map
	oldID        uint64 // of m1
}

func newEnvironment(t *testing.T, scheme, ip string) *environment {
	e := &environment{Machine: systemd.Boot(t), scheme: scheme, ip: ip}
	etcd, err := binary.Etcd(t.Context(), binary.Etcd36)
	require.NoError(t, err)
	e.Install(t, etcd, "/usr/local/bin/etcd")
	e.Install(t, harness.ParallaxPath(t), "/usr/local/bin/parallax")
	return e
}

// clientURL and peerURL return the URLs of member n, from 1 to 3.
func (e *environment) clientURL(n int) string {
	return fmt.Sprintf("%s://%s:%d379", e.scheme, e.ip, n+1)
}

func (e *environment) peerURL(n int) string {
	return fmt.Sprintf("%s://%s:%d380", e.scheme, e.ip, n+1)
}

func (e *environment) initialCluster() string {
	return fmt.Sprintf("m1=%s,m2=%s,m3=%s", e.peerURL(1), e.peerURL(2), e.peerURL(3))
}

// startHealthyMembers starts m2 and m3.
func (e *environment) startHealthyMembers(t *testing.T, flags string) {
	for n := 2; n <= 3; n++ {
		e.startMember(t, n, flags)
	}
}

// startMember starts member n as a unit that Parallax does not know.
func (e *environment) startMember(t *testing.T, n int, flags string) {
	e.Run(t, fmt.Sprintf(`systemd-run --unit=m%[1]d --collect etcd --name=m%[1]d --data-dir=/var/lib/m%[1]d \
		--listen-client-urls=%[2]s --advertise-client-urls=%[2]s \
		--listen-peer-urls=%[3]s --initial-advertise-peer-urls=%[3]s \
		--initial-cluster=%[4]s --log-level=error %[5]s`,
		n, e.clientURL(n), e.peerURL(n), e.initialCluster(), flags))
}

// startWriters waits for all members, and starts a client on m2 and on m3.
func (e *environment) startWriters(t *testing.T, tlsConfig *tls.Config) {
	for n := 1; n <= 3; n++ {
		client, err := cluster.Connect([]string{e.clientURL(n)}, tlsConfig, grpc.WithContextDialer(e.Dial))
		require.NoError(t, err)
		t.Cleanup(func() { _ = client.Close() })
		e.clients = append(e.clients, client)
	}
	e.oldID = read(t, e.clients[0], missingKey).Header.MemberId

	e.writers = harness.NewStrictClients(t)
	for i, client := range e.clients[1:] {
		e.writers.Go(func(round int) error {
			// etcd drops requests while the leader changes, so errors are expected.
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			key := fmt.Sprintf("/writes/%d/%d", i, round)
			if _, err := client.Put(ctx, key, "value"); err == nil {
				e.acknowledged.Store(key, true)
			}
			wait.Sleep(t.Context(), 50*time.Millisecond)
			return nil
		})
	}
	e.waitForWrites(t)
}

func (e *environment) numAcknowledged() (n int) {
	for range e.acknowledged.Range {
		n++
	}
	return n
}

func (e *environment) waitForWrites(t *testing.T) {
	t.Helper()
	want := e.numAcknowledged() + 10
	harness.Eventually(t, "more acknowledged writes", func() bool { return e.numAcknowledged() >= want })
}

// retry repeats a request until it succeeds, because an election may fail it.
func retry(t *testing.T, description string, request func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(t, wait.Until(ctx, description, func() error { return request(ctx) }))
}

// read returns the keys with a prefix, from a linearizable read.
func read(t *testing.T, client *clientv3.Client, prefix string) (response *clientv3.GetResponse) {
	t.Helper()
	retry(t, "a read of "+prefix, func(ctx context.Context) (err error) {
		response, err = client.Get(ctx, prefix, clientv3.WithPrefix())
		return err
	})
	return response
}

// diverge makes m1 miss one write, and acknowledge another that only it has.
func (e *environment) diverge(t *testing.T) {
	m1 := e.clients[0]
	retry(t, "m1 to miss a write", func(ctx context.Context) error {
		return fault.ReproduceIssue18667(ctx, m1, "/any", missingKey, "value")
	})
	retry(t, "m1 to write alone", func(ctx context.Context) error {
		isMissing := clientv3.Compare(clientv3.Version(missingKey), "=", 0)
		_, err := m1.Txn(ctx).If(isMissing).Then(clientv3.OpPut(lostKey, "value")).Commit()
		return err
	})
}

// runInTerminal runs a command as an operator does, and types the answers.
func (e *environment) runInTerminal(t *testing.T, command string, answers ...string) string {
	t.Helper()
	e.WriteFile(t, "/root/command", command)
	e.WriteFile(t, "/root/answers", strings.Join(answers, "\n")+"\n")
	out := strings.ReplaceAll(e.Run(t, "script -qec 'bash command' /dev/null <answers"), "\r", "")
	t.Logf("$ %s\n%s", command, out)
	return out
}

var (
	rejoinCommand = regexp.MustCompile(`parallax repair rejoin.*`)
	lostKeyRow    = regexp.MustCompile(`(?m)^` + lostKey + ` `)
)

// remove runs the command that "parallax check" prints, and returns the one that it prints in turn.
func (e *environment) remove(t *testing.T) (rejoin string) {
	r := reporttest.Decode(t, e.Run(t, "parallax check --output=json 2>/dev/null || test $? = 1"))
	commands := reporttest.Commands(r, "parallax repair remove")
	if len(commands) != 1 || strings.Contains(commands[0], "--manual") {
		t.Fatalf("got the steps %+v, want one removal without --manual", r.NextSteps)
	}
	out := e.runInTerminal(t, commands[0], "m1", "y")
	if !lostKeyRow.MatchString(out) {
		t.Errorf("the removal did not list %s as lost", lostKey)
	}
	if rejoin = rejoinCommand.FindString(out); rejoin == "" {
		t.Fatal("the removal did not print how to rejoin")
	}
	e.waitForWrites(t)
	return rejoin
}

// assertRepaired stops the writers, and verifies the cluster and m1's old data.
func (e *environment) assertRepaired(t *testing.T) {
	e.waitForWrites(t)
	e.writers.Stop(t)
	for i, client := range e.clients {
		keys := map[string]bool{}
		for _, kv := range read(t, client, "/").Kvs {
			keys[string(kv.Key)] = true
		}
		if !keys[missingKey] || keys[lostKey] {
			t.Errorf("m%d does not have the data of the majority", i+1)
		}
		for key := range e.acknowledged.Range {
			if !keys[key.(string)] {
				t.Fatalf("m%d lacks the acknowledged write of %s", i+1, key)
			}
		}
	}

	var list *clientv3.MemberListResponse
	retry(t, "the member list", func(ctx context.Context) (err error) {
		list, err = e.clients[0].MemberList(ctx)
		return err
	})
	if len(list.Members) != 3 {
		t.Errorf("got the members %v, want three", list.Members)
	}
	for _, member := range list.Members {
		if member.IsLearner || member.ID == e.oldID {
			t.Errorf("got the member %v, want a voter other than %d", member, e.oldID)
		}
	}
	e.Run(t, "parallax check --wait=1m")
	e.Run(t, "grep -q "+lostKey+" /var/lib/etcd/member.*/snap/db; ls /var/lib/etcd/member.*/wal/*.wal")
}

// remember returns a function that fails the test unless a script still
// prints what it prints now.
func (e *environment) remember(t *testing.T, script string) (assertUnchanged func()) {
	before := e.Run(t, script)
	return func() {
		t.Helper()
		if after := e.Run(t, script); after != before {
			t.Errorf("the output of %q changed from:\n%s\nto:\n%s", script, before, after)
		}
	}
}
