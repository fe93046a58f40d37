package operator

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// hostileText creates injectedFile, or breaks the command, unless it is quoted.
	hostileText  = `it's "$(touch injected)"; touch injected #*`
	injectedFile = "injected"
	// damagedKey also looks like a flag.
	damagedKey = "--app/" + hostileText

	readOnlyUser     = "parallax"
	readOnlyPassword = "reader-password"
)

// A layout is a way to install etcd. The zero value is three members that were started
// together, and are configured by flags.
type layout struct {
	cluster.Options
	hasAuth         bool // and TLS
	isGrown         bool // one member at a time
	usesVariables   bool
	isK3s           bool
	hasHostileNames bool
}

// A site is a cluster with its hosts and its application.
type site struct {
	*testing.T
	*cluster.Cluster
	layout layout
	hosts  []*host
	binDir string
	// certificates maps the TLS flags of a client to their values.
	certificates map[string]string
	// written holds what the application last wrote to each key.
	written map[string]string
}

func newSite(t *testing.T, l layout) *site {
	requireNamespaces(t)
	s := &site{T: t, layout: l, binDir: installPrograms(t), written: map[string]string{}}
	opts := l.Options
	opts.Dir = t.TempDir()
	opts.TLS = l.hasAuth || l.isK3s
	// On a busy machine, the defaults cause elections, and logins that take seconds.
	opts.ElectionTimeout = 2 * time.Second
	opts.ExtraFlags = append([]string{"--bcrypt-cost=4"}, opts.ExtraFlags...)
	opts.Prepare = s.addHost
	if l.isGrown {
		opts.Size = 1
		opts.ExtraFlags = append(opts.ExtraFlags, shortLogFlags...)
	}
	s.Cluster = cluster.StartT(t, opts)
	s.writeKeys("/app/", 20)

	if l.isGrown {
		s.truncateLog() // as in any cluster that has been in use
	}
	for l.isGrown && len(s.Members) < 3 {
		m, err := s.Add(t.Context(), true)
		s.must(err)
		s.must(s.Promote(t.Context(), m))
	}
	if opts.TLS {
		pair := s.CA.Issue("operator") // not the name of an etcd user
		s.certificates = map[string]string{"cacert": s.CA.CertFile, "cert": pair.CertFile, "key": pair.KeyFile}
	}
	if l.hasAuth {
		s.enableAuth()
	}
	if l.isK3s {
		s.installK3s()
	}
	s.must(s.WaitApplied(t.Context()))
	return s
}

func (s *site) must(errs ...error) {
	s.Helper()
	harness.Must(s.T, errs...)
}

// retry repeats a request, which can fail during an election or soon after a start.
func (s *site) retry(description string, request func(context.Context) error) {
	s.Helper()
	ctx, cancel := context.WithTimeout(s.Context(), harness.WaitTimeout)
	defer cancel()
	s.must(wait.Until(ctx, description, func() error {
		ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
		defer cancel()
		return request(ctx)
	}))
}

// enableAuth also creates the read-only user of the proxy guide.
func (s *site) enableAuth() {
	ctx := s.Context()
	_, err := s.Client().RoleAdd(ctx, readOnlyUser)
	s.must(err)
	read := clientv3.PermissionType(clientv3.PermRead)
	_, err = s.Client().RoleGrantPermission(ctx, readOnlyUser, "\x00", "\x00", read)
	s.must(err)
	_, err = s.Client().UserAdd(ctx, readOnlyUser, readOnlyPassword)
	s.must(err)
	_, err = s.Client().UserGrantRole(ctx, readOnlyUser, readOnlyUser)
	s.must(err, s.EnableAuth(ctx))
}

func (s *site) tlsFlags() (flags []string) {
	for _, name := range slices.Sorted(maps.Keys(s.certificates)) {
		flags = append(flags, "--"+name+"="+s.certificates[name])
	}
	return flags
}

// command returns a subcommand as the operator first types it. The user, if any, is the
// read-only one, and has a password that Parallax must not repeat.
func (s *site) command(subcommand string) string {
	if s.layout.isK3s {
		return "parallax " + subcommand // etcd is detected
	}
	words := []string{"parallax", subcommand, "--endpoints=" + strings.Join(s.Endpoints(), ",")}
	words = append(words, s.tlsFlags()...)
	if s.layout.hasAuth {
		words = append(words, "--user="+readOnlyUser+":"+readOnlyPassword)
	}
	return strings.Join(words, " ")
}

// serve starts "parallax serve", and returns the command that prints its status.
func (s *site) serve() string {
	flags := s.tlsFlags()
	if s.layout.hasAuth {
		path := filepath.Join(s.TempDir(), "password")
		s.must(os.WriteFile(path, []byte(readOnlyPassword), 0o600))
		flags = append(flags, "--user="+readOnlyUser, "--password-file="+path)
	}
	p := parallax.StartT(s.T, parallax.Options{Endpoints: s.Endpoints(), Flags: flags, NoClientListener: true})
	harness.WaitForMembers(s.T, p, len(s.Members))
	return "parallax status --admin=" + p.AdminURL
}

func (s *site) write(key, value string) (revision int64) {
	s.Helper()
	revision, err := s.Put(s.Context(), key, value)
	s.must(err)
	s.written[key] = value
	return revision
}

func (s *site) writeKeys(prefix string, n int) {
	for i := range n {
		s.write(fmt.Sprint(prefix, i), "right")
	}
}

var shortLogFlags = []string{"--snapshot-count=50", "--snapshot-catchup-entries=50"}

// truncateLog writes so much that, with shortLogFlags, a member that is not running will
// need a raft snapshot.
func (s *site) truncateLog() {
	for range 250 {
		s.write("/filler", "right")
	}
}

func changeValue(dbPath string) error { return fault.ChangeValue(dbPath, damagedKey, "wrong") }

// damage edits the database of h, in which the latest write is one of damagedKey.
func (s *site) damage(h *host, edit func(dbPath string) error) {
	s.write(damagedKey, "right")
	s.must(s.WaitApplied(s.Context()), h.Stop(), edit(h.DBPath()), h.Start(s.Context()))
	s.writeKeys("/later/", 3)
}

func (s *site) makeLeader(h *host) {
	s.retry("the leadership of "+h.Name, func(ctx context.Context) error { return s.MoveLeader(ctx, h.Member) })
	s.must(s.WaitReady(s.Context()))
}

// assertHealthy checks, without Parallax, that all hosts are the voters of one cluster,
// which accepts writes and has exactly the application's data.
func (s *site) assertHealthy() {
	s.Helper()
	for _, h := range s.hosts {
		if !h.Running() {
			s.Fatalf("%s is not running", h.Name)
		}
		if _, err := os.Stat(h.path(injectedFile)); err == nil {
			s.Errorf("a name was run as a command on %s", h.Name)
		}
	}
	s.must(s.WaitReady(s.Context()))
	revision := s.write("/end", "right")
	for _, h := range s.hosts {
		var all *clientv3.GetResponse
		s.retry("the keys of "+h.Name, func(ctx context.Context) (err error) {
			all, err = h.Client().Get(ctx, "", clientv3.WithPrefix())
			return err
		})
		stored := map[string]string{}
		for _, kv := range all.Kvs {
			stored[string(kv.Key)] = string(kv.Value)
		}
		if !maps.Equal(stored, s.written) || all.Header.Revision != revision {
			s.Errorf("%s has %.60q at revision %d, want %.60q at %d",
				h.Name, stored, all.Header.Revision, s.written, revision)
		}
		list, err := h.Client().MemberList(s.Context(), clientv3.WithSerializable())
		s.must(err)
		if len(list.Members) != len(s.hosts) || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
			s.Errorf("%s lists %v, want %d voters", h.Name, list.Members, len(s.hosts))
		}
	}
}
