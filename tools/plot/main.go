// Command plot draws a bar chart of the acknowledged writes that are lost when an etcd member
// diverges. It has one bar for each route by which clients reach etcd. "make plot" runs it as
//
//	plot RESULTS IMAGE.svg
//
// RESULTS is a file with the output of "make bench", which must include the section harm-10ms.
package main

import (
	"bytes"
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
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
)

// section is the benchmark section to plot. It is the workload in which Parallax loses the most
// writes if it does not wait for a majority.
const section = "harm-10ms"

// routes lists the bars from bottom to top. row must match the first cell of a row in the
// benchmark's table exactly, and label is the text in the chart.
var routes = []struct{ row, label string }{
	{"**Parallax**, defaults", "Parallax"},
	{"**Parallax**, `--wait-for-majority=false`", "With --wait-for-majority=false"},
	{"direct client of all members", "Directly, to all members"},
	{"HAProxy with health checks", "HAProxy"},
}

// The background is transparent, and these colors are legible on both white and black.
var (
	textColor = color.RGBA{R: 120, G: 128, B: 138, A: 255}
	barColor  = color.RGBA{R: 56, G: 132, B: 220, A: 255}
)

// These sizes are in points.
const width, height, margin, barWidth, fontSize vg.Length = 560, 210, 16, 22, 13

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
	p.BackgroundColor = nil
	p.Title.Text = "Acknowledged writes that are lost when one etcd member diverges"
	p.Title.Padding = margin
	if err := addBars(p, string(results)); err != nil {
		return err
	}

	p.HideX()
	p.Y.Padding = 2 * margin // a browser may substitute a wider font
	p.X.Max *= 1.15          // room for the labels
	for _, style := range []*text.Style{&p.Title.TextStyle, &p.Y.Tick.Label} {
		style.Color = textColor
		style.Font.Size = fontSize
	}

	canvas := vgsvg.New(width, height)
	p.Draw(draw.Crop(draw.New(canvas), margin, -margin, margin, -margin))
	var image bytes.Buffer
	if _, err := canvas.WriteTo(&image); err != nil {
		return err
	}
	return os.WriteFile(args[1], image.Bytes(), 0o644)
}

// addBars adds a bar for each route, labeled with the percentage of writes lost. Absolute counts
// would not be comparable, because the benchmark runs some routes more often than others.
func addBars(p *plot.Plot, results string) error {
	var rates plotter.XYLabels
	var names []string
	for y, route := range routes {
		lost, err := readCell(results, section, route.row, "lost in all runs")
		if err != nil {
			return err
		}
		all, err := readCell(results, section, route.row, "acknowledged in all runs")
		if err != nil {
			return err
		}

		percent := 100 * float64(lost) / float64(all)
		rates.XYs = append(rates.XYs, plotter.XY{X: percent, Y: float64(y)})
		rates.Labels = append(rates.Labels, formatPercent(percent))
		names = append(names, route.label)
	}

	bars, err := plotter.NewBarChart(plotter.XValues{XYer: rates}, barWidth)
	if err != nil {
		return err
	}
	bars.Horizontal = true
	bars.Color = barColor
	bars.LineStyle.Color = barColor // the outline keeps a zero visible

	labels, err := plotter.NewLabels(rates)
	if err != nil {
		return err
	}
	labels.Offset = vg.Point{X: 6}
	for i := range labels.TextStyle {
		labels.TextStyle[i].YAlign = text.YCenter
		labels.TextStyle[i].Color = textColor
		labels.TextStyle[i].Font.Size = fontSize
	}
	p.Add(bars, labels)
	p.NominalY(names...)
	return nil
}

// formatPercent formats a percentage with one decimal. It prints "0%" only if nothing was lost.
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

	index := -1 // the column's position, once the header row has been found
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
