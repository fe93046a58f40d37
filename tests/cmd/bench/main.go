package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/process"
)

func main() {
	runSubcommand()
	process.Main(func(ctx context.Context) error {
		b, err := parseFlags(os.Args[1:])
		if err != nil {
			return err
		}
		return b.run(ctx)
	})
}

// runSubcommand runs the TCP relay or the scraper flood and exits, if the benchmark re-executed
// itself for that purpose. Otherwise it does nothing.
func runSubcommand() {
	if len(os.Args) < 2 {
		return
	}
	var err error
	switch os.Args[1] {
	case relaySubcommand:
		err = runTCPRelay(os.Args[2], os.Args[3])
	case floodSubcommand:
		err = runFlood(os.Args[2], os.Args[3], os.Args[4])
	default:
		return
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", os.Args[1], err)
		os.Exit(1)
	}
	os.Exit(0)
}

// parseFlags returns a benchmark that is configured by the command-line
// arguments.
func parseFlags(args []string) (*benchmark, error) {
	b := &benchmark{out: os.Stdout, logf: logProgress}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.IntVar(&b.rounds, "rounds", 15, "number of times to repeat each measurement")
	flags.DurationVar(&b.measureDuration, "measured", 500*time.Millisecond,
		"duration of one measurement of the get and put workloads; the others use a multiple")
	flags.BoolVar(&b.quick, "quick", false, "take minimal measurements, only to check that the benchmark works")
	flags.StringVar(&b.olderParallaxPath, "before", "", "`path` of another Parallax binary to measure in extra rows")
	flags.StringVar(&b.profilePath, "profile", "",
		"run only Parallax with its defaults, once, and write its CPU profile to this `file`; "+
			"needs one of the sections majority, tls, no-tls, polling*, sidecars* and gateway")
	flags.StringVar(&b.haproxyPath, "haproxy", "haproxy", "`path` of the HAProxy binary")
	sectionFilter := flags.String("sections", "",
		"run only the sections with these `names`: "+strings.Join(namesOf(newSections(nil, nil, "")), " ")+
			"; or, on a large database: "+strings.Join(namesOf(newLargeSections(0)), " ")+
			"; or, on Kubernetes-shaped data: "+strings.Join(namesOf(newProductionSections()), " "))
	flags.Int64Var(&b.rehearsalMiB, "rehearsal-mib", 2048, "size of the database in the rehearsal section")
	flags.Int64Var(&b.snapshotMiB, "snapshot-mib", 8192, "size of the file in the snapshot section")
	numLargeKeys := flags.Int("keys", 500_000, "number of keys in the large database")
	baseline := flags.String("baseline", relayName,
		"`name` of the proxy that the overhead section compares the others with")
	proxyFilter := flags.String("rows", "",
		"in the overhead section, measure only the proxies with these `names`: "+
			strings.Join(namesOf(allProxyConfigs), " "))
	workloadFilter := flags.String("workloads", "",
		"in the overhead section, run only the workloads with these `names`: "+
			strings.Join(namesOf(allWorkloads), " "))
	connectionsFilter := flags.String("connections", "",
		"in the connections section, run only the rows that match these `words`: any numbers of connections; "+
			"few all; direct parallax-no-wait parallax (the last two also with the suffix -before); "+
			"crash restart divergence")

	if err := flags.Parse(args); err != nil {
		return nil, err
	}
	smallestSize := min(int64(*numLargeKeys), b.rehearsalMiB, b.snapshotMiB)
	if flags.NArg() > 0 || b.rounds < 1 || b.measureDuration <= 0 || smallestSize < 1 {
		return nil, fmt.Errorf("want no positional arguments (got %q) and positive numbers", flags.Args())
	}
	if b.quick {
		b.measureDuration = 10 * time.Millisecond
	}

	proxies, proxiesErr := selectByName(allProxyConfigs, *proxyFilter)
	_, baselineErr := selectByName(allProxyConfigs, *baseline)
	workloads, workloadsErr := selectByName(allWorkloads, *workloadFilter)
	sections := newSections(proxies, workloads, *baseline)
	// The large and production sections run only if they are requested by name.
	if *sectionFilter != "" {
		sections = slices.Concat(sections, newLargeSections(*numLargeKeys), newProductionSections())
	}
	sections, sectionsErr := selectByName(sections, *sectionFilter)
	connections, connectionsErr := parseConnectionsPlan(*connectionsFilter, b.olderParallaxPath != "")
	if err := errors.Join(proxiesErr, baselineErr, workloadsErr, sectionsErr, connectionsErr); err != nil {
		return nil, err
	}

	if b.profilePath != "" {
		if len(sections) > 1 || b.olderParallaxPath != "" {
			return nil, errors.New("-profile needs exactly one section, and cannot be combined with -before")
		}
		if err := sections[0].keepOnlyProfiledRow(); err != nil {
			return nil, err
		}
		b.rounds = 1
	}
	if sections[0].isLarge {
		b.numLargeKeys = *numLargeKeys
	}
	for _, s := range sections {
		if s.isLarge != sections[0].isLarge {
			return nil, fmt.Errorf("sections %s and %s need different data, so run them separately", sections[0], s)
		}
		if err := s.skipHAProxyIfMissing(b.haproxyPath); err != nil {
			return nil, err
		}
		if b.olderParallaxPath != "" {
			if _, err := os.Stat(b.olderParallaxPath); err != nil {
				return nil, err
			}
			s.addOlderParallax(b.olderParallaxPath)
		}
	}
	b.sections, b.connections = sections, connections
	return b, nil
}

// namesOf returns the names by which flags refer to the given sections, proxies
// or workloads.
func namesOf[T fmt.Stringer](items []T) []string {
	var names []string
	for _, item := range items {
		names = append(names, item.String())
	}
	return names
}

// selectByName returns the items that are named in filter, in their original
// order. The names are separated by commas or spaces. An empty filter selects
// all items.
func selectByName[T fmt.Stringer](items []T, filter string) ([]T, error) {
	wanted := strings.FieldsFunc(filter, func(r rune) bool { return r == ',' || r == ' ' })
	known := namesOf(items)
	for _, name := range wanted {
		if !slices.Contains(known, name) {
			return nil, fmt.Errorf("unknown name %q; valid names are %s", name, strings.Join(known, " "))
		}
	}
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool {
		return len(wanted) > 0 && !slices.Contains(wanted, item.String())
	}), nil
}

var startedAt = time.Now()

// logProgress writes a progress message to stderr, prefixed with the number of seconds
// since the program started.
func logProgress(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%6.1f s  %s\n", time.Since(startedAt).Seconds(), fmt.Sprintf(format, args...))
}
