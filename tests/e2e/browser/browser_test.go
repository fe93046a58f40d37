// Package browser tests the status page in Chromium, against a backend that
// serves made-up incidents, and against Parallax with real members.
package browser

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// headlessBrowser is a running headless Chromium.
type headlessBrowser struct{ ctx context.Context }

// startBrowser starts a browser that runs until the test ends.
func startBrowser(t *testing.T) *headlessBrowser {
	t.Helper()
	require.NoError(t, binary.DisableTestCache())
	ctx, cancel := chromedp.NewContext(context.Background(), chromedp.WithAllocatorOptions(
		chromedp.ExecPath(findChromium(t)),
		chromedp.StartTimeout(testutil.WaitTimeout),
		chromedp.DisableGPU,
		chromedp.Flag("hide-scrollbars", true),
		// Chromium contacts Google even with background networking disabled.
		// These flags leave it no destination but the backend. It still looks
		// up a route to a public IPv6 address, which sends no packet.
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.*"),
		chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-quic", true),
	))
	t.Cleanup(cancel)
	require.NoError(t, chromedp.Do(ctx), "start Chromium")
	// Unlike cancel, a graceful shutdown lets Chromium delete its temporary
	// files.
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(ctx, testutil.WaitTimeout)
		defer cancel()
		if err := chromedp.Cancel(ctx); err != nil {
			t.Errorf("stop Chromium: %v", err)
		}
	})
	return &headlessBrowser{ctx}
}

func findChromium(t *testing.T) string {
	t.Helper()
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome", "chrome"} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	testutil.MissingPrerequisite(t, "Chromium is not in PATH")
	return ""
}

// browserTab is a tab that shares no state with other tabs, so parallel tests
// can each use their own. Its methods fail the test if an action fails.
type browserTab struct {
	t   *testing.T
	ctx context.Context

	mu       sync.Mutex
	problems []string // uncaught exceptions and entries of the browser's log
}

// newTab opens a tab that is closed when the test ends.
func (b *headlessBrowser) newTab(t *testing.T) *browserTab {
	t.Helper()
	tab := &browserTab{t: t}
	ctx, cancel := chromedp.NewContext(b.ctx, chromedp.WithNewBrowserContext(),
		chromedp.WithListener(tab.recordProblem))
	t.Cleanup(cancel)
	require.NoError(t, chromedp.Do(ctx), "open a tab")
	tab.ctx = ctx
	return tab
}

func (tab *browserTab) recordProblem(event any) {
	tab.mu.Lock()
	defer tab.mu.Unlock()
	switch event := event.(type) {
	case *runtime.EventExceptionThrown:
		tab.problems = append(tab.problems,
			(&chromedp.ExceptionError{ExceptionDetails: event.ExceptionDetails}).Error())
	case *log.EventEntryAdded:
		tab.problems = append(tab.problems, event.Entry.Text+" "+event.Entry.URL)
	}
}

// runAction runs an action in the tab and returns its result. If the action
// fails, the test fails with the description.
func runAction[T any](tab *browserTab, description string, action chromedp.Action[T]) T {
	tab.t.Helper()
	ctx, cancel := context.WithTimeout(tab.ctx, testutil.WaitTimeout)
	defer cancel()
	result, err := chromedp.Run(ctx, action)
	require.NoError(tab.t, err, description)
	return result
}

// eval returns the value of a JavaScript expression, decoded from JSON. If the
// value is a promise, eval waits for it.
func (tab *browserTab) eval(expression string) any {
	tab.t.Helper()
	return runAction(tab, expression, chromedp.Evaluate[any](expression, chromedp.EvalAwaitPromise))
}

// waitUntil waits for a JavaScript expression to become true.
func (tab *browserTab) waitUntil(what, expression string) {
	tab.t.Helper()
	ctx, cancel := context.WithTimeout(tab.ctx, testutil.WaitTimeout)
	defer cancel()
	poll := chromedp.Poll[chromedp.Void]("Boolean("+expression+")", chromedp.WithPollingTimeout(0))
	if err := chromedp.Do(ctx, poll); err != nil {
		tab.t.Fatalf("waiting for %s: %v; the page shows:\n%s", what, err, tab.eval("document.body.innerText"))
	}
}

// open loads a URL with a desktop viewport and the light color scheme.
func (tab *browserTab) open(url string) {
	tab.t.Helper()
	tab.emulateScreen(1280, "light")
	runAction(tab, "open "+url, chromedp.Navigate(url))
}

// emulateScreen sets the viewport width and the color scheme, "light" or
// "dark".
func (tab *browserTab) emulateScreen(width int, scheme string) {
	tab.t.Helper()
	const height = 640 // screenshots extend to the end of the page
	runAction(tab, "set the viewport", chromedp.EmulateViewport(int64(width), height))
	runAction(tab, "set the color scheme", chromedp.Func(func(ctx context.Context, _ *chromedp.Target) error {
		_, err := chromedp.Call(ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
			Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}},
		})
		return err
	}))
}

// screenshotDirEnv is the environment variable that names a directory for
// screenshots. The picture in docs/images is taken from "make demo KEEP=1" instead.
const screenshotDirEnv = "PARALLAXTEST_SCREENSHOTS"

// saveScreenshot saves a screenshot of the whole page if the environment
// variable screenshotDirEnv is set.
func (tab *browserTab) saveScreenshot(name string) {
	tab.t.Helper()
	dir := os.Getenv(screenshotDirEnv)
	if dir == "" {
		return
	}
	const lossless = 100 // selects PNG
	png := runAction(tab, "take a screenshot", chromedp.FullScreenshot(lossless))
	if err := os.WriteFile(filepath.Join(dir, name+".png"), png, 0o644); err != nil {
		tab.t.Error(err)
	}
}

// assertNoBrowserErrors fails the test if the page has thrown an exception or
// the browser has logged a problem, such as a failed request or a content
// security violation.
func (tab *browserTab) assertNoBrowserErrors() {
	tab.t.Helper()
	tab.mu.Lock()
	defer tab.mu.Unlock()
	for _, problem := range tab.problems {
		tab.t.Errorf("the browser reported: %s", problem)
	}
}
