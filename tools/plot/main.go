// Command plot draws the share of acknowledged writes that each route loses, against the
// rate at which a key is updated. "make plot" runs it.
//
//	plot RESULTS IMAGE
//
// RESULTS is a file with the output of "make bench", which must include the sections
// harm-2s, harm-100ms and harm-10ms. The extension of IMAGE selects its format.
package main

import (
	"errors"
	"fmt"
	"image/color"
	"os"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/text"
	"gonum.org/v1/plot/vg"
)

// The loads differ in more than their rate, so they are drawn as bars and not as a curve.
var loads = []struct{ section, label string }{
	{"harm-2s", "0.5 (180 keys, 180 clients)"},
	{"harm-100ms", "10 (29 keys, 3 clients)"},
	{"harm-10ms", "100 (20 keys, 1 client)"},
}

var routes = []struct {
	row, label string
	color      color.RGBA
}{
	{"direct client of all members", "Directly, to all members", color.RGBA{R: 153, G: 153, B: 153, A: 255}},
	{"HAProxy with health checks", "HAProxy", color.RGBA{R: 230, G: 159, A: 255}},
	{"**Parallax**, defaults", "Parallax", color.RGBA{G: 114, B: 178, A: 255}},
	{"**Parallax**, `--wait-for-majority`", "Parallax with --wait-for-majority", color.RGBA{G: 158, B: 115, A: 255}},
}

const barWidth vg.Length = 44

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "plot:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) != 2 || args[0] == "" {
		return errors.New(`save the output of "make bench" in a file, and run "make plot RESULTS=FILE"`)
	}
	results, err := os.ReadFile(args[0])
	if err != nil {
		return err
	}

	plot.DefaultFont.Variant = "Sans"
	plotter.DefaultFont.Variant = "Sans"
	p := plot.New()
	p.Title.Text = "Writes that are lost in runs in which one etcd member diverges"
	p.X.Label.Text = "Updates of each key per second"
	p.Y.Label.Text = "Lost, in % of the acknowledged writes"
	p.Legend.Top, p.Legend.Left, p.Legend.XOffs = true, true, 10
	p.Title.Padding, p.Legend.Padding, p.X.Label.Padding, p.Y.Label.Padding = 10, 4, 6, 6
	for i := range routes {
		if err := addRoute(p, string(results), i); err != nil {
			return err
		}
	}

	var ticks plot.ConstantTicks
	for x, load := range loads {
		ticks = append(ticks, plot.Tick{Value: float64(x), Label: load.label})
	}
	p.X.Tick.Marker = ticks
	p.X.Min, p.X.Max = -0.5, float64(len(loads))-0.5
	p.Y.Max *= 1.15 // room for the labels
	return p.Save(660, 300, args[1])
}

// addRoute adds one bar for each load, and labels it with its rate. The totals are not
// comparable, because the routes have different numbers of runs.
func addRoute(p *plot.Plot, results string, index int) error {
	route := routes[index]
	var rates plotter.XYLabels
	for x, load := range loads {
		lost, err := readCell(results, load.section, route.row, "lost in all runs")
		if err != nil {
			return err
		}
		all, err := readCell(results, load.section, route.row, "acknowledged in all runs")
		if err != nil {
			return err
		}
		percent := 100 * float64(lost) / float64(all)
		rates.XYs = append(rates.XYs, plotter.XY{X: float64(x), Y: percent})
		rates.Labels = append(rates.Labels, formatPercent(percent))
	}

	bars, err := plotter.NewBarChart(plotter.YValues{XYer: rates}, barWidth-4)
	if err != nil {
		return err
	}
	bars.Offset = barWidth * (vg.Length(index) - vg.Length(len(routes)-1)/2)
	bars.Color = route.color
	bars.LineStyle.Color = route.color // the outline keeps a zero visible

	labels, err := plotter.NewLabels(rates)
	if err != nil {
		return err
	}
	labels.Offset = vg.Point{X: bars.Offset, Y: 4}
	for i := range labels.TextStyle {
		labels.TextStyle[i].XAlign = text.XCenter
	}
	p.Add(bars, labels)
	p.Legend.Add(route.label, bars)
	return nil
}

// formatPercent never rounds a loss to zero.
func formatPercent(percent float64) string {
	switch {
	case percent == 0:
		return "0%"
	case percent < 0.1:
		return "<0.1%"
	}
	return fmt.Sprintf("%.1f%%", percent)
}

// readCell returns an integer from the Markdown table of one section of the results.
func readCell(results, section, row, column string) (int, error) {
	_, table, _ := strings.Cut(results, "Section `"+section+"`")
	table, _, _ = strings.Cut(table, "Section `")
	index := -1
	for line := range strings.Lines(table) {
		cells := strings.Split(line, "|")
		if index < 0 {
			index = slices.Index(cells, " "+column+" ")
		} else if strings.HasPrefix(line, "| "+row+" |") && index < len(cells) {
			return strconv.Atoi(strings.TrimSpace(cells[index]))
		}
	}
	return 0, fmt.Errorf("the results lack %q for %q; run the section %s of the benchmark", column, row, section)
}
