// Command bench measures the overhead of Parallax, how many writes it verifies, and what a
// divergence does to clients. In the same run, it compares Parallax with other proxies and,
// optionally, with an older Parallax binary. "make bench" runs it.
//
// It prints Markdown tables to stdout and its progress to stderr. The exit status only indicates
// whether the benchmark ran; no thresholds are applied to the results. The exception is the
// "connections" section, which fails if a drain breaks its guarantees or clients don't recover.
// Published results are in docs/design/measurements.md.
//
// # Terms
//
//   - A section is one experiment, and produces one table.
//   - A row is a proxy configuration, such as HAProxy or Parallax with certain flags. The row
//     "parallax" has the default settings, and "parallax-no-wait" has --wait-for-majority=false.
//   - A workload is a request pattern that is sent through each row's proxy.
//   - A figure is a named measurement, such as "proxy-cpu". A column displays one figure.
//   - A round measures every cell of a table once. The table shows the median of all rounds.
//   - A trial is one run of one row, in a section that starts its own clusters.
//   - The shadow is the part of Parallax that compares the members in the background.
//
// # The path of one measurement
//
//  1. parseFlags (main.go) selects the sections (sections.go).
//  2. benchmark.run (bench.go) starts a shared three-member cluster and fills it with keys.
//  3. For each workload, benchmark.runRound visits the rows in random order, and starts a fresh
//     proxy in front of the leader each time (proxies.go).
//  4. The workload sends its requests and returns figures (workloads.go, verification.go).
//  5. After the last round, resultTable.format (table.go) renders the medians and their ratios to
//     the baseline row.
//
// Two kinds of sections don't use the shared cluster. A section with a trialPlan (trial.go) is free to
// damage members or change etcd's settings. It runs either a fixed number of trials, as in harm.go,
// or one trial of each row per round, as do the sections that compare the cost of routes (route.go).
// A standalone section (production.go) runs once and prints its own table.
package main
