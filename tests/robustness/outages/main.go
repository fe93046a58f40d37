// Command outages measures whether Parallax makes etcd operations worse for
// clients than they are without it. "make outages" runs it.
//
//	cd tests && go run ./outages [-only restore,wiped/no-user] [-etcd 3.7.3]
//
// Each row of its output is one scenario in one authentication setup, on a new
// cluster. Two clients write to that cluster at the same time: one through
// Parallax, and one directly to the endpoints that Parallax is configured with.
// The first table has routine operations and disaster recovery. In the second,
// some endpoints belong to another cluster, and the command also counts the
// acknowledged writes that are missing from the real one.
//
// The tables are written to stdout as Markdown, and progress to stderr. The
// exit status is 1 if a row fails or cannot be measured, and 2 for invalid
// arguments. The logs of a failed row are kept.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/command"
)

// options holds the command-line flags that apply to every row.
type options struct {
	etcdVersion  string
	parallaxPath string
	parallel     int
}

func main() {
	var opts options
	only := flag.String("only", "", "run only the rows whose names contain one of these comma-separated `words`")
	flag.StringVar(&opts.etcdVersion, "etcd", binary.Etcd36, "etcd `version`")
	flag.StringVar(&opts.parallaxPath, "parallax", "", "Parallax `binary` to measure instead of this source tree")
	flag.IntVar(&opts.parallel, "parallel", 8, "number of rows to measure at the same time")
	flag.Parse()

	rows, err := selectRows(*only)
	switch versions := binary.KnownEtcdVersions(); {
	case flag.NArg() > 0:
		err = fmt.Errorf("unexpected argument %q", flag.Arg(0))
	case opts.parallel < 1:
		err = fmt.Errorf("-parallel must be at least 1, got %d", opts.parallel)
	case !slices.Contains(versions, opts.etcdVersion):
		err = fmt.Errorf("-etcd must be one of %s, got %q", strings.Join(versions, ", "), opts.etcdVersion)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "outages:", err)
		os.Exit(2)
	}
	command.Main(func(ctx context.Context) error { return run(ctx, opts, rows) })
}

func run(ctx context.Context, opts options, rows []row) (err error) {
	// Build everything first, so that no build runs during a measurement.
	if _, err := binary.Etcd(ctx, opts.etcdVersion); err != nil {
		return err
	}
	if _, err := binary.Etcdutl(ctx); err != nil {
		return err
	}
	if opts.parallaxPath == "" {
		opts.parallaxPath, err = binary.Parallax(ctx, false)
		if err != nil {
			return err
		}
	}

	results := make([]result, len(rows))
	var group errgroup.Group
	group.SetLimit(opts.parallel)
	for i, r := range rows {
		group.Go(func() error {
			results[i] = runTrial(ctx, opts, r)
			command.Logf("%s", results[i].progressLine())
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	fmt.Print(formatTables(opts.etcdVersion, results))
	return checkResults(results)
}

// An authSetup says whether etcd requires authentication, and whether Parallax
// has a user for its own requests. Clients always have the credentials that
// they need.
type authSetup struct {
	name, title     string
	isEnabled       bool
	parallaxHasUser bool
}

var authSetups = []authSetup{
	{name: "no-auth", title: "off"},
	{name: "with-user", title: "on", isEnabled: true, parallaxHasUser: true},
	{name: "no-user", title: "on, no user for Parallax", isEnabled: true},
}

// permitsProbes reports whether Parallax can ask the members which cluster they
// belong to.
func (a authSetup) permitsProbes() bool { return !a.isEnabled || a.parallaxHasUser }

// A row is a scenario in one authentication setup.
type row struct {
	scenario scenario
	auth     authSetup
}

// name returns the name that -only matches, such as "wiped/no-user".
func (r row) name() string { return r.scenario.name + "/" + r.auth.name }

// selectRows returns the rows whose names contain one of the comma-separated
// words in only, or all rows if only is empty. Every word must match a row.
func selectRows(only string) ([]row, error) {
	var rows []row
	var names []string
	for _, s := range scenarios {
		names = append(names, s.name)
		for _, auth := range authSetups {
			if auth.parallaxHasUser || !s.changesPassword {
				rows = append(rows, row{s, auth})
			}
		}
	}

	words := strings.Split(only, ",")
	for _, word := range words {
		if !slices.ContainsFunc(rows, func(r row) bool { return strings.Contains(r.name(), word) }) {
			return nil, fmt.Errorf("no row matches %q; a name is one of %s, "+
				"followed by /no-auth, /with-user or /no-user", word, strings.Join(names, ", "))
		}
	}
	return slices.DeleteFunc(rows, func(r row) bool {
		return !slices.ContainsFunc(words, func(word string) bool { return strings.Contains(r.name(), word) })
	}), nil
}
