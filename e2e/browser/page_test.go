package browser

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// TestStatusPage runs all subtests in one browser. They spend most of their
// time waiting for the page to refresh, so they run in parallel.
func TestStatusPage(t *testing.T) {
	chromium := startBrowser(t)

	// This subtest measures time, so it runs on its own.
	t.Run("ten thousand keys", func(t *testing.T) {
		testTenThousandKeys(t, chromium.newTab(t), newFakeBackend(t))
	})
	for name, test := range map[string]func(*testing.T, *browserTab, *fakeBackend){
		"incident lifecycle":                     testIncidentLifecycle,
		"incident screenshots":                   testIncidentScreenshots,
		"inconclusive states":                    testInconclusiveStates,
		"incident headlines":                     testIncidentHeadlines,
		"stream resumes after a disconnect":      testStreamResumes,
		"hidden page sends no requests":          testHiddenPageSendsNoRequests,
		"credentials are sent with each request": testCredentialsAreSent,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, chromium.newTab(t), newFakeBackend(t))
		})
	}
}

// JavaScript expressions for parts of the page.
const (
	headlineJS      = "document.getElementById('headline').textContent"
	keyRowsJS       = "document.querySelectorAll('#keys > li')"
	historyLengthJS = "document.querySelectorAll('#history > li').length"
)

// checkLayouts opens the page and waits until the expression ready is true and
// the charts have data. It then checks that the page fits on a desktop and a
// phone screen in both color schemes, and saves a screenshot of each.
func checkLayouts(t *testing.T, tab *browserTab, url, name, ready string) {
	tab.open(url)
	tab.waitUntil(name, ready)
	tab.waitUntil("a chart", fmt.Sprintf(
		"document.querySelector('.chart .line').getAttribute('d').split('L').length > %d", minChartPoints()))
	for _, width := range []int{1280, 390} {
		for _, scheme := range []string{"light", "dark"} {
			tab.emulateScreen(width, scheme)
			if pageWidth := tab.eval("document.documentElement.scrollWidth"); pageWidth.(float64) > float64(width) {
				t.Errorf("%s: the page is %v px wide on a screen of %d", name, pageWidth, width)
			}
			tab.saveScreenshot(fmt.Sprintf("page-%s-%d-%s", name, width, scheme))
		}
	}
}

// testIncidentLifecycle follows the page from a consistent cluster through an
// incident and back.
func testIncidentLifecycle(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.setDivergentKeys("/registry/configmaps/default/old")
	b.setDivergentKeys()
	checkLayouts(t, tab, b.url, "well", headlineJS+" === 'All well' && "+historyLengthJS+" === 2")
	members := tab.eval("document.getElementById('members').innerText").(string)
	if !strings.Contains(members, "voter, leader") || !strings.Contains(members, "120417") {
		t.Errorf("members: %s", members)
	}
	tab.open(b.url)
	tab.waitUntil("a consistent, live page",
		headlineJS+" === 'All well' && document.getElementById('live').textContent === 'live'")

	// HTML in a key must be displayed as text.
	maliciousKey := `/registry/pods/team-a/<img src=x onerror="document.title='broken'"><script>alert(1)</script>`
	b.setDivergentKeys(maliciousKey)
	tab.waitUntil("the verdict from the event stream",
		headlineJS+".startsWith('etcd-1 differs: ') && "+
			"document.getElementById('why').textContent.includes('etcd-1 has other content in 1 key')")
	tab.waitUntil("the suggested command to be visible", "document.getElementById('next').checkVisibility() && "+
		"document.getElementById('next').textContent.startsWith('parallax diagnose ')")
	tab.waitUntil("the timeline", "/all members found equal[^]*etcd-1 came back[^]*etcd-1 first found "+
		"different/.test(document.getElementById('timeline').innerText)")
	tab.waitUntil("the scrub's progress", "document.getElementById('compared').innerText.includes('42 %')")
	tab.waitUntil("the key", keyRowsJS+".length === 1")
	if highlighted := tab.eval("[...document.querySelectorAll('#members th.off')]" +
		".map((th) => th.firstChild.textContent).join()"); highlighted != "etcd-1" {
		t.Errorf("the highlighted column is %v, want etcd-1", highlighted)
	}
	tab.waitUntil("the drained endpoint",
		"document.getElementById('clients').innerText.includes('it differs from a quorum')")

	// The details of a key can be opened with the keyboard.
	tab.eval("document.querySelector('#keys summary').focus()")
	runAction(tab, "press Enter", chromedp.KeyEvent(kb.Enter))
	tab.waitUntil("the key's details", "document.querySelector('#keys details[open] .compare')")
	text := tab.eval("document.querySelector('#keys details').innerText").(string)
	for _, want := range []string{
		maliciousKey, "etcd-1 differs", "mod_revision ≠", "hash ≠", "9f86d081884c7d65",
		"9007199254740993", "9007199254740992", // equal if parsed as float64
	} {
		if !strings.Contains(text, want) {
			t.Errorf("the details do not contain %q:\n%s", want, text)
		}
	}
	if strings.Contains(text, "version ≠") ||
		tab.eval("document.querySelectorAll('#keys img, #keys script').length").(float64) != 0 {
		t.Errorf("the details mark the version as different, or contain HTML from the key:\n%s", text)
	}

	// An update keeps the details open and the focus in place.
	b.setDivergentKeys(maliciousKey, "/registry/minions/worker-007")
	tab.waitUntil("a second key, with the details still open",
		keyRowsJS+".length === 2 && document.querySelector('#keys details[open]') && "+
			"document.getElementById('keys').innerText.includes('node worker-007 has other content on etcd-1')")
	if tab.eval("document.activeElement.tagName") != "SUMMARY" {
		t.Error("the update moved the focus")
	}

	b.setDivergentKeys()
	tab.waitUntil("the incident to close", headlineJS+" === 'All well' && document.getElementById('incident').hidden")
	tab.waitUntil("the history", historyLengthJS+" === 5")
	b.publishRecheckEvent()
	tab.waitUntil("the verdict to be inconclusive", headlineJS+
		" === 'Comparing once more' && document.getElementById('verdict').dataset.verdict === 'unknown'")
	tab.assertNoBrowserErrors()
}

// testIncidentScreenshots checks the layout of an open incident, and that an
// incident from more than a day ago is not counted in the last day's
// statistics.
func testIncidentScreenshots(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.publishOldIncident()
	b.setDivergentKeys("/registry/minions/worker-007", "/registry/pods/team-a/web-7f")
	checkLayouts(t, tab, b.url, "divergent", headlineJS+
		" === 'etcd-1 differs: node worker-007 has other content there, and 1 more' && "+keyRowsJS+".length === 2"+
		" && (document.querySelector('#keys details').open = true) && document.querySelector('.compare')")
	note := tab.eval("document.getElementById('day-note').textContent")
	if note != "Keys that differed within the last day: 2 at most" {
		t.Errorf("unexpected summary of the last day: %v", note)
	}
	tab.assertNoBrowserErrors()
}

// testIncidentHeadlines checks the headline for each kind of incident. The page
// must show neither internal rule names nor a check mark that would contradict
// the headline.
func testIncidentHeadlines(t *testing.T, tab *browserTab, b *fakeBackend) {
	for name, tc := range map[string]struct {
		record   func(*incident.Tracker, time.Time)
		headline string
	}{
		"one-key": {func(tracker *incident.Tracker, at time.Time) {
			recordKeyDivergence(tracker, at, "/registry/minions/worker-007", map[int]string{0: "v", 1: "", 2: "v"})
		}, "etcd-1 differs: node worker-007 is missing there"},
		"one-revision": {func(tracker *incident.Tracker, at time.Time) {
			tracker.RecordDivergence(verify.Divergence{Rule: verify.RuleRevision, RevisionGap: 1,
				Groups: []verify.Group{
					{Members: []quorum.MemberID{memberID(0), memberID(2)}, State: verify.State{Revision: 120_417}},
					{Members: []quorum.MemberID{memberID(1)}, State: verify.State{Revision: 120_416}},
				}}, quorum.TransferHistory{}, at)
		}, "etcd-1 differs: it stays 1 revision behind"},
		"many-keys": {func(tracker *incident.Tracker, at time.Time) {
			for n := range 50_000 {
				recordKeyDivergence(tracker, at, fmt.Sprintf("/registry/pods/shop/cart-%05d", n),
					map[int]string{0: "v", 1: "", 2: "v"})
			}
		}, "etcd-1 differs: pod shop/cart-00000 is missing there, and at least 1,000 more"},
		"no-quorum": {func(tracker *incident.Tracker, at time.Time) {
			recordKeyDivergence(tracker, at, "/registry/configmaps/shop/prices", map[int]string{0: "v", 1: "other"})
		}, "Members differ in configmap shop/prices"},
	} {
		b.publishRealIncident(tc.record)
		b.setUnreachable("")
		if name == "no-quorum" {
			b.setUnreachable("etcd-2")
		}
		checkLayouts(t, tab, b.url, name, fmt.Sprintf("%s === %q", headlineJS, tc.headline))
		text := tab.eval("document.body.innerText").(string)
		for _, unwanted := range []string{"PIN", "REV", "LIN", "\u2713"} {
			if strings.Contains(text, unwanted) {
				t.Errorf("%s: the page contains %s", name, unwanted)
			}
		}
	}
	tab.assertNoBrowserErrors()
}

// testInconclusiveStates checks that the page explains an unreachable member,
// an etcd alarm and an unreachable Parallax, and that it recovers afterwards.
func testInconclusiveStates(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.setUnreachable("etcd-2")
	checkLayouts(t, tab, b.url, "unknown", headlineJS+
		" === 'Cannot tell' && document.getElementById('why').textContent === 'etcd-2 does not answer'")
	tab.assertNoBrowserErrors()

	b.setUnreachable("")
	tab.waitUntil("a consistent cluster", headlineJS+" === 'All well'")
	b.setAlarms("CORRUPT")
	tab.waitUntil("the alarm", "document.getElementById('why').textContent.startsWith('Clients cannot write while ')")

	b.setAlarms()
	b.goDown()
	tab.waitUntil("Parallax to be unreachable", headlineJS+" === 'Cannot tell' && "+
		"document.getElementById('why').textContent.startsWith('Parallax does not answer, since ')")
	b.down.Store(false)
	tab.waitUntil("the page to recover", headlineJS+" === 'All well'")
}

// testStreamResumes checks that the page resumes the event stream after a
// disconnect and shows the events that it missed.
func testStreamResumes(_ *testing.T, tab *browserTab, b *fakeBackend) {
	b.setDivergentKeys("/a")
	tab.open(b.url)
	tab.waitUntil("the key", keyRowsJS+".length === 1")

	b.goDown()
	tab.waitUntil("the disconnect", headlineJS+" === 'Cannot tell' && "+
		"document.getElementById('live').textContent.startsWith('not live: ')")
	b.setDivergentKeys("/b", "/c")
	b.down.Store(false)
	tab.waitUntil("both events and both keys", historyLengthJS+" === 2 && "+keyRowsJS+".length === 2")
	tab.waitUntil("the verdict", headlineJS+".startsWith('etcd-1 differs: ')")
}

// testHiddenPageSendsNoRequests checks that a hidden page is idle, and catches
// up when it becomes visible. Browsers allow only six connections per host
// across all tabs.
func testHiddenPageSendsNoRequests(t *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	tab.waitUntil("live", "document.getElementById('live').textContent === 'live'")
	setHidden := func(hidden bool) {
		tab.eval(fmt.Sprintf("Object.defineProperty(document, 'hidden', { configurable: true, get: () => %v })",
			hidden))
		tab.eval("document.dispatchEvent(new Event('visibilitychange'))")
	}

	setHidden(true)
	tab.waitUntil("the title to show no verdict", "document.title === 'Parallax'")
	tab.eval("new Promise((done) => setTimeout(done, 1000))") // pending requests finish
	before := b.numRequests.Load()
	b.setDivergentKeys("/a")
	tab.eval("new Promise((done) => setTimeout(done, 5000))") // two refresh intervals
	if n := b.numRequests.Load() - before; n != 0 {
		t.Errorf("the hidden page sent %d requests", n)
	}

	setHidden(false)
	tab.waitUntil("the missed event", headlineJS+".startsWith('etcd-1 differs: ') && "+keyRowsJS+
		".length === 1 && "+historyLengthJS+" === 1")
	tab.assertNoBrowserErrors()
}

// testCredentialsAreSent checks that the token with which the page was opened
// is sent with all of its requests, and that the page explains when it is
// denied access.
func testCredentialsAreSent(_ *testing.T, tab *browserTab, b *fakeBackend) {
	b.token.Store("secret")
	tab.open(strings.Replace(b.url, "http://", "http://anybody:secret@", 1))
	tab.waitUntil("a consistent, live page",
		"document.getElementById('live')?.textContent === 'live' && "+headlineJS+" === 'All well'")

	b.forbidden.Store(true)
	b.server.CloseClientConnections()
	tab.waitUntil("access to be denied", headlineJS+
		" === 'Cannot tell' && "+
		"document.getElementById('why').textContent.startsWith('Parallax refuses to answer this page')")
	tab.saveScreenshot("page-refused-1280-light")
}

// testTenThousandKeys checks that the page renders only a few of 10,000
// divergent keys, so that it does not freeze.
func testTenThousandKeys(t *testing.T, tab *browserTab, b *fakeBackend) {
	keys := make([]string, 10_000)
	for i := range keys {
		keys[i] = fmt.Sprintf("/registry/pods/team/p%05d", i)
	}
	b.setDivergentKeys(keys...)
	tab.open(b.url)
	tab.eval(`(() => { window.longest = 0; let last = performance.now(); ` +
		`setInterval(() => { const now = performance.now(); ` +
		`window.longest = Math.max(window.longest, now - last); last = now; }, 20); })()`)
	tab.waitUntil("20 rows",
		keyRowsJS+".length === 20 && document.getElementById('keys-note').textContent.includes('10,000')")

	// This is only logged, because it depends on how busy the machine is.
	t.Logf("the longest pause of the page: %.0f ms", tab.eval("window.longest"))
	tab.saveScreenshot("page-many-1280-light")
	tab.assertNoBrowserErrors()
}
