// Command trackrecord reproduces known data inconsistency bugs on the etcd
// versions that have them, and verifies that Parallax detects each one.
// "make track-record" runs it.
//
//	cd tests && go run ./trackrecord [-only 18667,index-back-3.6.16] [-rounds 20]
//
// It prints Markdown tables of results to stdout, and its progress to stderr.
// The exit status is 0 if Parallax reported every fault correctly and reported
// nothing in any control run.
//
// # Terms
//
// A reproduction is a procedure that makes one member diverge, either by
// triggering an etcd bug or by editing the member's database. Other
// reproductions leave the members equal, and make etcd violate one of its API
// guarantees. They first establish from a client's responses that the violation
// occurred, and then require that Parallax reports it without opening an
// incident.
//
// A test case is a reproduction on one etcd version, and forms one row of a
// table. A trial is one run of a test case on a new cluster.
//
// Every test case has a control, in which Parallax must not report anything.
// For an etcd bug, the control is a separate trial on a version that has the
// fix. For a rollback, it is a separate trial in which the members only restart.
// For a database edit, it is a run without the edit at the start of the same
// trial.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"

	"github.com/etcd-parallax/parallax/tests/framework/command"
)

func main() {
	command.Main(func(ctx context.Context) error { return run(ctx, os.Args[1:]) })
}

func run(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("trackrecord", flag.ContinueOnError)
	rounds := flags.Int("rounds", 1, "number of times to run each test case, rotating the member that diverges")
	only := flags.String("only", "", "run only the test cases whose names contain one of these comma-separated `words`")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if flags.NArg() > 0 || *rounds < 1 {
		return fmt.Errorf("want no positional arguments (got %q) and at least one round", flags.Args())
	}
	cases, err := selectTestCases(*only)
	if err != nil {
		return err
	}

	r := &runner{results: make(resultsByName)}
	if err := r.runAll(ctx, cases, *rounds); err != nil {
		return err
	}
	fmt.Print(r.results.markdownTables(cases))
	return r.results.err()
}
