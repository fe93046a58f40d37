package operator

import (
	"cmp"
	"context"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// hostileText tests shell quoting. If Parallax prints it in a command without proper quotes,
	// running the command either fails or creates injectedFile.
	hostileText  = `it's "$(touch injected)"; touch injected #*`
	injectedFile = "injected"

	readOnlyUser     = "parallax"
	readOnlyPassword = "reader-password"
)

// A Layout describes how etcd is installed. The zero value is three members that were started
// together and are configured with flags.
type Layout struct {
	// Options configures the cluster. [Start] overrides Dir, and defaults ElectionTimeout to two
	// seconds.
	cluster.Options
	// HasAuth enables authentication and TLS.
	HasAuth bool
	// Prefix is the prefix of the application's keys. The default is "/app/".
	Prefix string

	usesVariables   bool // etcd is configured with ETCD_* variables instead of flags
	isK3s           bool // a simulated k3s manages etcd
	hasHostileNames bool // member names end in hostileText
}

// An Operator manages a real etcd cluster, the simulated hosts that it runs on, and an application
// that writes to it. Create it with [Start].
//
// An Operator belongs to the test's goroutine. Of its mutable fields, background clients use only
// acknowledged and movedTo.
type Operator struct {
	*testing.T
	*cluster.Cluster
	// RepairDir is an empty directory that all hosts share, for use in --repair-dir.
	RepairDir string

	layout Layout
	hostOf map[*cluster.Member]*host
	// gone lists the hosts that no longer exist. They are not among the cluster's Members.
	gone   []*host
	binDir string
	// certificates maps the client flags "cacert", "cert" and "key" to file paths. It is nil
	// without TLS.
	certificates map[string]string
	// onCommand, if not nil, is called whenever a command has started. The function that it returns
	// is called after the command exits.
	onCommand func(*Command) (onExit func())

	// written holds the keys and values from Write, which must survive every repair.
	written      map[string]string
	clients      *load.Traffic // nil while the clients are stopped
	acknowledged sync.Map      // from key to acknowledgment
	// movedTo maps a *cluster.Member whose clients were moved away to the *clientv3.Client that
	// they use instead.
	movedTo sync.Map

	// knowsNoFault simulates an operator who doesn't know the cluster's history. It makes
	// report.IfSenderSuspect false even if the majority is wrong.
	knowsNoFault bool

	// toRejoin holds the pending rejoin commands of members that have been removed.
	toRejoin []*Command
	// actions lists the actions taken, such as "repair m3", up to the first human decision.
	// TestOperator_MatchesModel compares it with the advice model.
	actions    []string
	hasDecided bool // a step has required a human decision
}

// Start starts a cluster with the given layout, and sets the application keys 0 to 9 to
// [CorrectValue]. The cluster is stopped when the test ends. If mount namespaces are unavailable,
// Start skips the test, or fails it in CI.
func Start(t *testing.T, l Layout) *Operator {
	requireNamespaces(t)
	l.Prefix = cmp.Or(l.Prefix, "/app/")
	o := &Operator{
		T: t, RepairDir: t.TempDir(), layout: l, binDir: installPrograms(t),
		hostOf: map[*cluster.Member]*host{}, written: map[string]string{},
	}

	opts := l.Options
	opts.Dir = t.TempDir()
	opts.TLS = l.TLS || l.HasAuth || l.isK3s
	// On a busy machine, the default timeout causes spurious elections, and the default bcrypt cost
	// makes logins take seconds.
	opts.ElectionTimeout = cmp.Or(l.ElectionTimeout, 2*time.Second)
	opts.ExtraFlags = append([]string{"--bcrypt-cost=4"}, opts.ExtraFlags...)
	opts.Prepare = o.addHost
	o.Cluster = cluster.StartT(t, opts)
	o.WriteKeys(10)

	if opts.TLS {
		pair := o.CA.Issue("operator") // not the name of an etcd user
		o.certificates = map[string]string{"cacert": o.CA.CertFile, "cert": pair.CertFile, "key": pair.KeyFile}
	}
	if l.HasAuth {
		o.enableAuth()
	}
	if l.isK3s {
		o.installK3s()
	}
	require.NoError(o.T, o.WaitApplied(t.Context()))
	return o
}

// Retry calls request until it succeeds, and fails the test after [harness.WaitTimeout]. Use it for
// requests that can fail during an election or just after a member starts.
func (o *Operator) Retry(description string, request func(context.Context) error) {
	o.Helper()
	ctx, cancel := context.WithTimeout(o.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(o.T, wait.Until(ctx, description, func() error {
		ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
		defer cancel()
		return request(ctx)
	}))
}

// enableAuth creates the read-only user that docs/tls.md describes, and enables authentication.
func (o *Operator) enableAuth() {
	ctx := o.Context()
	_, err := o.Client().RoleAdd(ctx, readOnlyUser)
	require.NoError(o.T, err)
	read := clientv3.PermissionType(clientv3.PermRead)
	_, err = o.Client().RoleGrantPermission(ctx, readOnlyUser, "\x00", "\x00", read)
	require.NoError(o.T, err)
	_, err = o.Client().UserAdd(ctx, readOnlyUser, readOnlyPassword)
	require.NoError(o.T, err)
	_, err = o.Client().UserGrantRole(ctx, readOnlyUser, readOnlyUser)
	require.NoError(o.T, err)
	require.NoError(o.T, o.EnableAuth(ctx))
}

func (o *Operator) tlsFlags() (flags []string) {
	for _, name := range slices.Sorted(maps.Keys(o.certificates)) {
		flags = append(flags, "--"+name+"="+o.certificates[name])
	}
	return flags
}

// typed returns the command line that the operator would type for a parallax subcommand, before any
// report has suggested one. With authentication, it logs in as the read-only user, with an inline
// password that Parallax must not echo.
func (o *Operator) typed(subcommand string) string {
	if o.layout.isK3s {
		return "parallax " + subcommand // Parallax detects the endpoints and certificates
	}
	var urls []string
	for _, h := range append(o.hosts(), o.gone...) {
		if !h.isUnlisted {
			urls = append(urls, h.ClientURL)
		}
	}
	words := append([]string{"parallax", subcommand, "--endpoints=" + strings.Join(urls, ",")}, o.tlsFlags()...)
	if o.layout.HasAuth {
		words = append(words, "--user="+readOnlyUser+":"+readOnlyPassword)
	}
	return strings.Join(words, " ")
}

// Find matches the regular expression pattern against text. It returns the last capturing group, or
// the whole match if pattern has no groups. It fails the test if nothing matches.
func (o *Operator) Find(text, pattern string) string {
	o.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(text)
	if match == nil {
		o.Fatalf("nothing matches %s in:\n%s", pattern, text)
	}
	return match[len(match)-1]
}

func (o *Operator) glob(pattern string) []string {
	paths, err := filepath.Glob(pattern)
	require.NoError(o.T, err)
	return paths
}

// EditDB waits for the members to catch up, stops m, calls edit with the path of its database, and
// restarts m. Unlike [harness.EditDB], it writes no key first, so removing the latest write lowers
// m's revision.
func (o *Operator) EditDB(m *cluster.Member, edit func(dbPath string) error) {
	o.Helper()
	require.NoError(o.T, o.WaitApplied(o.Context()))
	require.NoError(o.T, m.Stop())
	require.NoError(o.T, edit(m.DBPath()))
	require.NoError(o.T, m.Start(o.Context()))
}

// MakeLeader transfers leadership to m, and waits until the members agree on a leader.
func (o *Operator) MakeLeader(m *cluster.Member) {
	require.NoError(o.T, o.MoveLeader(o.Context(), m))
	require.NoError(o.T, o.WaitReady(o.Context()))
}

// AwaitClusterVersion waits until every member reports the cluster version that corresponds to
// version, such as 3.6 for "3.6.18". The cluster must not use TLS.
func (o *Operator) AwaitClusterVersion(version string) {
	o.Helper()
	want := `"etcdcluster":"` + version[:len("3.x")]
	for _, m := range o.Members {
		harness.Eventually(o.T, want+" on "+m.Name, func() bool {
			return strings.Contains(string(harness.HTTPGet(o.T, m.ClientURL+"/version", nil)), want)
		})
	}
}

// Snapshot waits for m to catch up, saves a snapshot of it to a temporary file, and returns the
// file's path.
func (o *Operator) Snapshot(m *cluster.Member) string {
	path := filepath.Join(o.TempDir(), "snapshot.db")
	o.ReadAll(m) // waits until m is up to date
	require.NoError(o.T, m.SaveSnapshot(o.Context(), path))
	return path
}

// MemberList returns m's local copy of the member list. The read is serializable, so it works
// without a quorum.
func (o *Operator) MemberList(m *cluster.Member) (list []*pb.Member) {
	o.Retry("the member list of "+m.Name, func(ctx context.Context) error {
		resp, err := m.Client().MemberList(ctx, clientv3.WithSerializable())
		if err == nil {
			list = resp.Members
		}
		return err
	})
	return list
}

// AssertMembers fails the test unless the first member, once it has caught up, lists the given
// numbers of voters and learners.
func (o *Operator) AssertMembers(wantVoters, wantLearners int) {
	o.Helper()
	o.ReadAll(o.Members[0]) // waits until it is up to date
	list := o.MemberList(o.Members[0])
	voters := slices.DeleteFunc(slices.Clone(list), (*pb.Member).GetIsLearner)
	if len(voters) != wantVoters || len(list) != wantVoters+wantLearners {
		o.Fatalf("the members are %v, want %d voters and %d learners", list, wantVoters, wantLearners)
	}
}
