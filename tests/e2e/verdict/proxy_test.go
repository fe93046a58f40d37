package verdict

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// patience limits a request that may fail. It is longer than the second after which Parallax fails open.
const patience = 2500 * time.Millisecond

// A proxy is an instance of Parallax and its clients. It keeps its address and its state across restarts.
type proxy struct {
	*parallax.Process
	s       *site
	opts    parallax.Options
	clients []*clientv3.Client
}

// launchProxy starts an instance without state, and does not wait for its verdict on the members.
func (s *site) launchProxy(opts parallax.Options) *proxy {
	s.Helper()
	ip, err := parallax.FreeIP()
	require.NoError(s.T, err)
	if opts.Endpoints == nil {
		opts.Endpoints = s.Endpoints()
	}
	opts.IP, opts.SkipReadyWait = ip, true
	opts.Flags = append(opts.Flags, "--state-dir="+s.TempDir())

	p := &proxy{s: s, opts: opts}
	p.start()
	for range s.Members {
		client, err := cluster.Connect([]string{p.ClientURL}, nil)
		require.NoError(s.T, err)
		s.Cleanup(func() { _ = client.Close() })
		p.clients = append(p.clients, client)
	}
	return p
}

// startProxy starts an instance in front of a healthy cluster, and waits until it has compared every key.
func (s *site) startProxy(opts parallax.Options) *proxy {
	s.Helper()
	p := s.launchProxy(opts)
	p.await("a consistent cluster", func(r *report.Report) bool { return r.Status == report.StatusConsistent })
	require.NoError(s.T, p.WaitProtected(s.Context()))
	return p
}

func (p *proxy) start() {
	p.s.Helper()
	process, path := parallax.StartT(p.s.T, p.opts), harness.ParallaxPath(p.s.T)
	p.Process = process
	p.s.Cleanup(func() {
		if p.s.Failed() && process.Running() {
			// The test's context has ended, so harness.RunParallax cannot be used.
			text, _ := exec.Command(path, "status", "--admin="+process.AdminURL).CombinedOutput()
			p.s.Logf("last status:\n%s", text)
		}
	})
	harness.Metrics(p.s.T, process) // waits for the admin listener
}

func (p *proxy) restart() {
	p.s.Helper()
	require.NoError(p.s.T, p.Close())
	p.start()
}

func (p *proxy) status() *report.Report { return harness.StatusReport(p.s.T, p.Process) }

// statusText returns the output of "parallax status" as one line. The command can time out on a busy host.
func (p *proxy) statusText() (text string) {
	p.s.Helper()
	harness.Eventually(p.s.T, "the status command to reach the proxy", func() bool {
		text, _ = harness.RunParallax(p.s.T, "status", "--admin="+p.AdminURL)
		return strings.Contains(text, "Clients: ")
	})
	p.s.Log(text)
	return strings.Join(strings.Fields(text), " ")
}

// await returns the first status that meets a condition.
func (p *proxy) await(description string, cond func(*report.Report) bool) (r *report.Report) {
	p.s.Helper()
	harness.Eventually(p.s.T, "the status to show "+description, func() bool {
		r = p.status()
		return cond(r)
	})
	return r
}

// awaitDrained waits until exactly the given members are divergent and drained.
func (p *proxy) awaitDrained(members ...*cluster.Member) {
	p.s.Helper()
	p.await(fmt.Sprint("a drain of only ", names(members)), func(r *report.Report) bool {
		return !slices.ContainsFunc(p.s.Members, func(m *cluster.Member) bool {
			return isDrained(r, m) != slices.Contains(members, m)
		})
	})
}

// awaitDifference waits until this process has compared the members and seen them differ. Until then, a process
// that has just started has no difference to misjudge.
func (p *proxy) awaitDifference() {
	p.s.Helper()
	p.await("a difference", func(r *report.Report) bool { return len(r.Differences) > 0 })
}

// convict damages a member of a healthy cluster, and waits for its drain.
func (p *proxy) convict(d damage, m *cluster.Member) {
	p.s.Helper()
	key := p.s.inflict(d, m)
	p.awaitDrained(m)
	p.s.expect(key)
}

// read lists the application's keys. It fails the test if the response is wrong.
func (p *proxy) read(ctx context.Context, client *clientv3.Client) error {
	want := p.s.expected()
	resp, err := client.Get(ctx, p.s.Key(""), clientv3.WithPrefix())
	if err != nil {
		return err
	}
	got := map[string]string{}
	for _, kv := range resp.Kvs {
		got[string(kv.Key)] = string(kv.Value)
	}
	if wrong := wrongKeys(got, want); wrong != "" {
		p.s.Errorf("a client has read wrong data from member %x: %.300s", resp.Header.MemberId, wrong)
	}
	return nil
}

// write creates a key, and updates it by revision as kube-apiserver does. Members whose revisions differ from the
// client's member reject the update, so it exists in only one history. write returns the key if both were acknowledged.
func (p *proxy) write(ctx context.Context, client *clientv3.Client) (key string, err error) {
	key = p.s.Key(rand.Text())
	created, err := client.Put(ctx, key, "created")
	if err != nil {
		return "", err
	}
	updated, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", created.Header.Revision)).
		Then(clientv3.OpPut(key, operator.CorrectValue)).
		Commit()
	if err != nil {
		return "", err
	}
	if !updated.Succeeded {
		return "", errors.New("the update's comparison failed")
	}
	return key, nil
}

// onEachClient calls request for all clients at once, and returns the errors.
func (p *proxy) onEachClient(timeout time.Duration, request func(context.Context, *clientv3.Client) error) []error {
	ctx, cancel := context.WithTimeout(p.s.Context(), timeout)
	defer cancel()
	errs := make([]error, len(p.clients))
	var wg sync.WaitGroup
	for i, client := range p.clients {
		wg.Go(func() { errs[i] = request(ctx, client) })
	}
	wg.Wait()
	return slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

// use reads and writes at the same time, and records an acknowledged write as right data.
func (p *proxy) use(ctx context.Context, client *clientv3.Client) error {
	readErr := make(chan error)
	go func() { readErr <- p.read(ctx, client) }()
	key, err := p.write(ctx, client)
	if err == nil {
		p.s.expect(key)
	}
	return errors.Join(err, <-readErr)
}

// startTraffic keeps the clients reading and writing, whatever their errors, until the result is called.
func (p *proxy) startTraffic() (stop func()) {
	traffic := load.Start(p.s.Context())
	for _, client := range p.clients {
		traffic.Go(100*time.Millisecond, func(ctx context.Context, _ int) error { return p.use(ctx, client) })
	}
	p.s.Cleanup(traffic.Stop)
	return traffic.Stop
}

// assertServed lets the clients reconnect. After that, no request may fail, and the headline must agree.
func (p *proxy) assertServed() {
	p.s.Helper()
	harness.Eventually(p.s.T, "every client to be served", func() bool {
		return len(p.onEachClient(harness.RequestTimeout, p.use)) == 0
	})
	r := p.await("that clients are served", func(r *report.Report) bool { return !saysNotServed(r) })
	assert.Empty(p.s.T, p.onEachClient(harness.RequestTimeout, p.use), "errors under the headline %q",
		r.Monitoring.Clients.Headline)
}

// assertNotServed waits for the headline "not served". After that, no write may be acknowledged.
func (p *proxy) assertNotServed() {
	p.s.Helper()
	p.await("that clients are not served", saysNotServed)
	errs := p.onEachClient(patience, func(ctx context.Context, client *clientv3.Client) error {
		_, err := p.write(ctx, client)
		return err
	})
	assert.Len(p.s.T, errs, len(p.clients), "failed writes")
	assert.True(p.s.T, saysNotServed(p.status()), "whether the headline has stayed")
}

// step returns the step of the current status that contains text.
func (p *proxy) step(text string) (step report.Step) {
	p.s.Helper()
	p.await(fmt.Sprintf("a step with %q", text), func(r *report.Report) bool {
		i := slices.IndexFunc(r.NextSteps, func(s report.Step) bool { return strings.Contains(s.Text, text) })
		if i >= 0 {
			step = r.NextSteps[i]
		}
		return i >= 0
	})
	return step
}

func saysNotServed(r *report.Report) bool {
	return r.Monitoring.Clients.Safety == report.SafetyNotServed
}

func isDrained(r *report.Report, m *cluster.Member) bool {
	member := r.Member(m.HexID())
	return member != nil && member.Status == report.MemberDivergent && member.Routing == report.RoutingDrained
}

func names(members []*cluster.Member) (list []string) {
	for _, m := range members {
		list = append(list, m.Name)
	}
	return list
}
