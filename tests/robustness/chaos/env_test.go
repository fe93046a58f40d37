package chaos

import (
	"errors"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/disk"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// A chaosEnv is the system into which faults are injected: three etcd members,
// a Parallax instance in front of them, and background clients. All client
// traffic to a member passes through that member's netfault link.
//
// A chaosEnv is not safe for concurrent use.
type chaosEnv struct {
	*harness.Env
	envConfig

	t            *testing.T
	parallaxPath string // the binary that runs "parallax check"
	traffic      *load.Traffic
	conditional  *load.Conditional // nil unless a divergence is injected
	watchStats   watchStats

	// waitingParallax is a second instance, which has the default protection, whereas the first does not
	// wait for a majority. If a divergence is injected, there is only one instance, and that one waits.
	waitingParallax *parallax.Process

	// writesLargeValues is set only between a backup and its restore, so that
	// the large values do not accumulate on the small disk.
	writesLargeValues atomic.Bool

	// extraListPrefix, if not empty, is an additional key prefix that the
	// background clients list. It may only be written while the traffic is
	// suspended.
	extraListPrefix string

	linkIP    string                    // the loopback address on which all links listen
	links     map[string]*netfault.Link // keyed by member name
	smallDisk *disk.Disk                // holds the data of smallDiskMember; nil if not mounted
	backupDir string                    // contains the latest backup of the cluster

	rng           *rand.Rand
	memberFaults  faultShuffler
	networkFaults faultShuffler
	faultCounts   map[string]int // the number of injected faults, by name
}

// envConfig configures a chaosEnv.
type envConfig struct {
	versions []string // the etcd version of each of the three members
	race     bool     // use the race detector if it is enabled
	auth     bool     // enable etcd's authentication

	// seed determines the random choices of faults and requests. It does not
	// make a run reproducible, because timing still depends on the host.
	seed uint64

	// preserveDivergence excludes the faults and settings that make a member
	// receive a raft snapshot, which could overwrite an injected divergence. It
	// also omits the clients that exercise the API guarantees, which a divergent
	// member violates.
	preserveDivergence bool
}

const (
	// slowCompactionMember is the member that is configured to compact slowly.
	slowCompactionMember = "m2"

	// smallDiskMember is the member whose data directory is on a disk that can
	// be filled up.
	smallDiskMember = "m3"

	// smallDiskMountOptions leaves room for two 64 MiB WAL segments, with space
	// to spare.
	smallDiskMountOptions = "size=400m"
)

// aggressiveCheckFlags make Parallax compare members much more often than it
// does by default, so that any false positive is more likely to show up.
var aggressiveCheckFlags = []string{"--shadow-max-reads-per-second=1000", "--scan-interval=10s"}

// newChaosCluster is like newChaosEnv, but starts only the cluster.
func newChaosCluster(t *testing.T, cfg envConfig) *chaosEnv {
	t.Log("seed", cfg.seed)
	e := &chaosEnv{
		t:             t,
		backupDir:     filepath.Join(t.TempDir(), "backup"),
		envConfig:     cfg,
		links:         make(map[string]*netfault.Link),
		rng:           rand.New(rand.NewPCG(cfg.seed, cfg.seed)),
		memberFaults:  faultShuffler{all: allMemberFaults},
		networkFaults: faultShuffler{all: allNetworkFaults},
		faultCounts:   make(map[string]int),
	}
	if cfg.preserveDivergence {
		e.memberFaults.all = slices.DeleteFunc(slices.Clone(allMemberFaults), func(f fault) bool {
			return f.mayEraseDivergence
		})
	}

	var err error
	e.parallaxPath, err = binary.Parallax(t.Context(), cfg.race && binary.RaceEnabled())
	require.NoError(t, err)
	e.linkIP, err = loopback.Address()
	require.NoError(t, err)
	t.Cleanup(func() {
		for _, link := range e.links {
			require.NoError(t, link.Close())
		}
	})
	if !cfg.preserveDivergence {
		e.mountSmallDisk()
	}

	e.Env = harness.StartCluster(t, cluster.Options{
		Versions:  cfg.versions,
		TLS:       true,
		ExtraSANs: []string{e.linkIP},
		Prepare:   e.prepareMember,
		// Allow a member to be replaced at any time, even right after another
		// fault. The lowest bcrypt cost keeps frequent logins cheap.
		ExtraFlags: []string{"--strict-reconfig-check=false", "--bcrypt-cost=4"},
	})
	if cfg.auth {
		require.NoError(t, e.enableAuth(t.Context()))
	}
	return e
}

func (e *chaosEnv) mountSmallDisk() {
	d, err := disk.New(smallDiskMountOptions)
	if errors.Is(err, disk.ErrUnsupported) && !testutil.InCI() {
		return // the other faults still run
	}
	require.NoError(e.t, err)
	e.t.Cleanup(func() { require.NoError(e.t, d.Close()) })
	e.smallDisk = d
}

// newChaosEnv starts the cluster, Parallax and the background clients, and stops
// them when the test finishes.
func newChaosEnv(t *testing.T, cfg envConfig) *chaosEnv {
	e := newChaosCluster(t, cfg)

	// restoreCluster reverts every data directory to a copy from the start of the
	// run. If most members have been replaced since, the result looks like a wiped
	// cluster, which Parallax follows only with this flag.
	flags := append([]string{"--accept-cluster=any"}, aggressiveCheckFlags...)
	if !cfg.preserveDivergence {
		flags = append(flags, parallax.WatchCompletenessFlag)

		// A backup without any history would look like an emptied cluster instead of a rollback.
		for range 200 {
			_, err := e.Cluster.Client().Put(t.Context(), "/history", "v")
			require.NoError(t, err)
		}
	}
	if cfg.auth {
		// Parallax's own requests use tokens, which the faults invalidate.
		flags = append(flags, "--user="+cluster.RootUser+":"+cluster.RootPassword)
	}
	e.StartParallax(t, parallax.Options{Endpoints: e.linkEndpoints(), Flags: flags, Race: cfg.race})
	if !cfg.preserveDivergence {
		e.waitingParallax = e.Parallax
		flags = append(flags, "--wait-for-majority=false", "--reset-watches")
		e.StartParallax(t, parallax.Options{Endpoints: e.linkEndpoints(), Flags: flags, Race: cfg.race})
	}
	e.startTraffic()
	return e
}

// prepareMember configures a member before its first start. It puts a netfault
// link in front of the member's client port and advertises the link as its
// client URL.
func (e *chaosEnv) prepareMember(m *cluster.Member) error {
	scheme, address, _ := strings.Cut(m.ClientURL, "://")
	link, err := netfault.Listen(e.linkIP, address)
	if err != nil {
		return err
	}
	e.links[m.Name] = link
	m.Flags = []string{"--advertise-client-urls=" + scheme + "://" + link.Address}

	if m.Name == smallDiskMember && e.smallDisk != nil {
		m.DataDir = filepath.Join(e.smallDisk.Path, m.Name)
	}
	if e.preserveDivergence {
		return nil
	}

	flagPrefix := "--"
	if binary.IsBefore(m.Version, "3.6.0") {
		flagPrefix = "--experimental-"
	}
	// Keep the raft log short, so that a lagging member soon needs a snapshot.
	m.Flags = append(m.Flags, "--snapshot-count=100", flagPrefix+"snapshot-catchup-entries=20")
	m.Flags = append(m.Flags, maxRequestBytesFlag, flagPrefix+"watch-progress-notify-interval=200ms")
	if m.Name == slowCompactionMember {
		m.Flags = append(m.Flags, flagPrefix+"compaction-batch-limit=1", flagPrefix+"compaction-sleep-interval=5ms")
	}
	return nil
}

// linkEndpoints returns the URLs that reach the members through their links.
func (e *chaosEnv) linkEndpoints() []string {
	var urls []string
	for _, m := range e.Cluster.Members {
		urls = append(urls, "https://"+e.links[m.Name].Address)
	}
	return urls
}
