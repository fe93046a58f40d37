package main

import (
	"fmt"
	"math"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// A resultTable holds the measured values of one section for each combination
// of proxy and figure, one per round.
type resultTable map[tableCell][]float64

// A tableCell identifies a combination of a proxy and a figure by their names.
type tableCell struct{ proxy, figure string }

// A column describes how a table shows one figure.
type column struct {
	figure string
	title  string

	// isExtra subtracts the value of the row with --shadow=false, which leaves
	// the cost of the shadow.
	isExtra bool

	// omitRatio leaves out the ratio to the section's baseline.
	omitRatio bool

	// ratioTo, if set, names a row. The column then shows only the ratio to that row: its median,
	// and its range over the rounds. The column is left out if the section lacks the row.
	ratioTo string

	// summarize, if non-nil, formats the values, in place of their median and ratio.
	summarize func(values []float64) string
}

func (t resultTable) add(proxy string, values figures) {
	for figure, value := range values {
		cell := tableCell{proxy: proxy, figure: figure}
		t[cell] = append(t[cell], value)
	}
}

// values returns the values that col shows for a proxy, one per round.
func (t resultTable) values(proxy string, col column) []float64 {
	values := slices.Clone(t[tableCell{proxy: proxy, figure: col.figure}])
	if !col.isExtra {
		return values
	}
	if proxy == shadowOffName || proxy == haproxyName {
		return nil
	}
	for round := range values {
		values[round] -= t[tableCell{proxy: shadowOffName, figure: col.figure}][round]
	}
	return values
}

// formatCell formats the median of a cell's measurements. If the baseline was
// measured too, it appends the median ratio to the baseline. Each ratio
// compares two values from the same round, so that changes in the host's speed
// between rounds cancel out.
func (t resultTable) formatCell(proxy, baseline string, col column) string {
	values := t.values(proxy, col)
	if len(values) == 0 {
		return "n/a"
	}
	if col.summarize != nil {
		return col.summarize(values)
	}
	if col.ratioTo != "" {
		ratios := t.ratios(proxy, col.ratioTo, col)
		if len(ratios) == 0 {
			return "n/a"
		}
		if proxy == col.ratioTo {
			return "1"
		}
		return fmt.Sprintf("%.2f [%.2f to %.2f]", median(ratios), slices.Min(ratios), slices.Max(ratios))
	}

	value := median(values)
	decimals := 0
	if value < 100 {
		decimals = 1
	}
	text := fmt.Sprintf("%.*f", decimals, value)

	if ratios := t.ratios(proxy, baseline, col); len(ratios) > 0 && !col.omitRatio {
		text += fmt.Sprintf(" (%.2f)", median(ratios))
	}
	return text
}

// ratios divides each of a proxy's values by the baseline's value from the same round.
func (t resultTable) ratios(proxy, baseline string, col column) (ratios []float64) {
	values := t.values(proxy, col)
	for round, baselineValue := range t.values(baseline, col) {
		if baselineValue > 0 {
			ratios = append(ratios, values[round]/baselineValue)
		}
	}
	return ratios
}

func formatRange(values []float64) string {
	low, high := math.Round(slices.Min(values)), math.Round(slices.Max(values))
	if low == high {
		return fmt.Sprintf("%.0f", low)
	}
	return fmt.Sprintf("%.0f to %.0f", low, high)
}

func formatTotal(values []float64) string { return fmt.Sprintf("%.0f", sum(values)) }

// formatMean suits a share of requests, for which a median would hide one bad round.
func formatMean(values []float64) string {
	return fmt.Sprintf("%.1f", sum(values)/float64(len(values)))
}

func sum(values []float64) (total float64) {
	for _, value := range values {
		total += value
	}
	return total
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// printEnvironment writes the sentence that precedes the tables.
func (b *benchmark) printEnvironment() error {
	_, err := fmt.Fprintf(b.out, "Medians of %d rounds on %s, with %d cores, %s, and three members of etcd %s "+
		"that do not sync their files.\n",
		b.rounds, time.Now().Format(time.DateOnly), runtime.NumCPU(), runtime.Version(), binary.Etcd36)
	return err
}

// format returns the results of a section as a Markdown table, in the form that
// docs/design/measurements.md quotes.
func (t resultTable) format(s *section) string {
	var text strings.Builder
	fmt.Fprintf(&text, "\nSection `%s`: %s", s, s.description)
	if i := s.proxyIndex(s.baseline); i >= 0 {
		fmt.Fprintf(&text, " Ratios in parentheses are to the row \"%s\".", s.proxies[i].title)
	}

	var columns []column
	if s.trials != nil {
		columns = slices.DeleteFunc(slices.Clone(s.trials.columns), func(col column) bool {
			return col.ratioTo != "" && s.proxyIndex(col.ratioTo) < 0
		})
	}
	if slices.ContainsFunc(columns, func(col column) bool { return col.ratioTo != "" }) {
		text.WriteString(" Brackets give the range of a ratio over the rounds.")
	}
	if s.trials != nil && !s.trials.usesRounds() {
		fmt.Fprintf(&text, " Runs, instead of rounds: %d of Parallax, and %d of each other row.",
			len(t.values(parallaxName, columns[0])), len(t.values(s.proxies[0].name, columns[0])))
	}
	for _, w := range s.workloads {
		columns = append(columns, w.columns...)
	}

	text.WriteString("\n\n| |")
	for _, col := range columns {
		fmt.Fprintf(&text, " %s |", col.title)
	}
	text.WriteString("\n|---|" + strings.Repeat("---|", len(columns)) + "\n")

	for _, cfg := range s.proxies {
		fmt.Fprintf(&text, "| %s |", cfg.title)
		for _, col := range columns {
			fmt.Fprintf(&text, " %s |", t.formatCell(cfg.name, s.baseline, col))
		}
		text.WriteString("\n")
	}
	if s.note != "" {
		fmt.Fprintf(&text, "\n%s\n", s.note)
	}
	return text.String()
}
