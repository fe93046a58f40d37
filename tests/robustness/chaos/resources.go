package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"
)

// trackedResources lists the Parallax metrics that are checked for leaks and
// plotted.
var trackedResources = [...]struct {
	metric, title string
	divisor       float64 // converts the metric to the unit in the title
}{
	{"process_resident_memory_bytes", "resident memory in MiB", 1 << 20},
	{"go_memstats_heap_inuse_bytes", "heap in MiB", 1 << 20},
	{"go_goroutines", "goroutines", 1},
	{"process_open_fds", "open file descriptors", 1},
}

// A resourceSample is Parallax's resource usage at one point in time.
type resourceSample struct {
	Elapsed time.Duration                  `json:"At"` // the time since the session started
	Values  [len(trackedResources)]float64 // in the order of trackedResources
}

func newResourceSample(elapsed time.Duration, metrics map[string]float64) resourceSample {
	sample := resourceSample{Elapsed: elapsed}
	for i, resource := range trackedResources {
		sample.Values[i] = metrics[resource.metric] / resource.divisor
	}
	return sample
}

const (
	// minLeakCheckDuration is the shortest session that is checked for resource
	// leaks. Shorter ones are not meaningful, because caches fill up during the
	// first minutes and the heap size fluctuates.
	minLeakCheckDuration = 10 * time.Minute

	// maxGrowthFraction is how much the median usage of a resource may grow
	// during a session. It allows for the fluctuation that the injected faults
	// cause.
	maxGrowthFraction = 0.10
)

// checkResourceUsage returns an error if Parallax's resource usage grew during
// a session, and plots all sessions one after another in bin/soak.svg. Sessions
// are checked separately, because each has its own Parallax process. If no
// session is long enough to be checked, it does nothing.
func (p *progress) checkResourceUsage(etcdVersions string) error {
	var (
		checkResults  []error // one entry per checked session, which may be nil
		totalDuration time.Duration
		allSamples    []resourceSample
	)
	for _, session := range p.Sessions {
		for _, sample := range session.ResourceSamples {
			sample.Elapsed += totalDuration
			allSamples = append(allSamples, sample)
		}
		totalDuration += session.Duration
		if session.Duration >= minLeakCheckDuration {
			checkResults = append(checkResults, checkNoGrowth(session.ResourceSamples))
		}
	}
	if len(checkResults) == 0 {
		return nil
	}

	title := fmt.Sprintf("Parallax in %v of chaos, etcd %s, every call and key compared",
		totalDuration.Round(time.Minute), etcdVersions)
	fmt.Printf("  %-15s bin/soak.svg\n", "plot")
	writeErr := os.WriteFile("bin/soak.svg", []byte(plotSVG(title, allSamples)), 0o644)
	return errors.Join(append(checkResults, writeErr)...)
}

// checkNoGrowth returns an error for each resource whose usage grew by more
// than maxGrowthFraction. It discards the first quarter of the samples as
// warm-up, and compares the medians of the first and the last third of the
// remainder. It prints both medians.
func checkNoGrowth(samples []resourceSample) (err error) {
	samples = samples[len(samples)/4:]
	third := len(samples) / 3
	if third == 0 {
		return errors.New("too few resource samples to check for growth")
	}

	for i, resource := range trackedResources {
		early := medianUsage(samples[:third], i)
		late := medianUsage(samples[len(samples)-third:], i)
		fmt.Printf("  %-15s %s: %.0f, at the end %.0f\n", "growth", resource.title, early, late)
		if late > early*(1+maxGrowthFraction) {
			err = errors.Join(err, fmt.Errorf("%s grew from %.0f to %.0f", resource.title, early, late))
		}
	}
	return err
}

// medianUsage returns the median value of trackedResources[resourceIndex] in
// samples.
func medianUsage(samples []resourceSample, resourceIndex int) float64 {
	var values []float64
	for _, sample := range samples {
		values = append(values, sample.Values[resourceIndex])
	}
	slices.Sort(values)
	return values[len(values)/2]
}

// These are the dimensions of one chart in the SVG plot, and the margins around
// its axes.
const (
	chartWidth, chartHeight   = 720, 120
	marginLeft, marginTop     = 70, 34
	marginRight, marginBottom = 16, 22
)

// plotSVG returns an SVG image with one line chart per tracked resource. The
// charts are stacked vertically, and each has its own y-axis that starts at
// zero.
func plotSVG(title string, samples []resourceSample) string {
	var b strings.Builder
	imageHeight := marginTop + chartHeight*len(trackedResources)
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" `+
		`font-family="sans-serif" font-size="12">`+"\n", chartWidth, imageHeight)
	fmt.Fprintf(&b, "<style>text{fill:#222}path.f{stroke:#bbb}rect{fill:#fff}"+
		"@media(prefers-color-scheme:dark){text{fill:#ddd}path.f{stroke:#555}rect{fill:#0d1117}}</style>\n")
	fmt.Fprintf(&b, `<rect width="%d" height="%d"/><text x="%d" y="20" font-size="14">%s</text>`+"\n",
		chartWidth, imageHeight, marginLeft, title)

	for i, resource := range trackedResources {
		maxY, maxX := 1.0, time.Second
		for _, sample := range samples {
			maxY = max(maxY, 1.1*sample.Values[i])
			maxX = max(maxX, sample.Elapsed)
		}

		var pathData strings.Builder
		for j, sample := range samples {
			x := marginLeft + (chartWidth-marginLeft-marginRight)*sample.Elapsed.Seconds()/maxX.Seconds()
			y := chartHeight - marginBottom - (chartHeight-marginTop-marginBottom)*sample.Values[i]/maxY
			pathCommand := 'L' // draw a line to the point
			if j == 0 {
				pathCommand = 'M' // move to the starting point
			}
			fmt.Fprintf(&pathData, "%c%.1f %.1f", pathCommand, x, y)
		}

		// Draw the title, the axes, the axis labels and the data.
		fmt.Fprintf(&b, `<g transform="translate(0 %d)"><text x="%d" y="%d">%s</text>`,
			marginTop+i*chartHeight, marginLeft, marginTop-8, resource.title)
		fmt.Fprintf(&b, `<path class="f" fill="none" d="M%d %dV%dH%d"/>`,
			marginLeft, marginTop, chartHeight-marginBottom, chartWidth-marginRight)
		fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="end">%.0f</text>`+
			`<text x="%d" y="%d" text-anchor="end">0</text>`,
			marginLeft-6, marginTop+9, maxY, marginLeft-6, chartHeight-marginBottom)
		fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="end">%v</text>`,
			chartWidth-marginRight, chartHeight-6, maxX.Round(time.Second))
		fmt.Fprintf(&b, `<path fill="none" stroke="#2f7ed8" stroke-width="1.5" d="%s"/></g>`+"\n", &pathData)
	}
	return b.String() + "</svg>\n"
}
