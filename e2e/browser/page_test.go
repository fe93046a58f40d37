package browser

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/etcd-parallax/parallax/internal/report"
)

// TestStatusPage runs all subtests in one browser. They spend most of their
// time waiting for the page to refresh, so they run in parallel.
func TestStatusPage(t *testing.T) {
	chromium := startBrowser(t)
	for name, test := range map[string]func(*testing.T, *browserTab, *fakeBackend){
		"layout when healthy":            testHealthyLayout,
		"layout when divergent":          testDivergentLayout,
		"layout with a member down":      testMemberDownLayout,
		"alarms and quorum come first":   testUrgentNoticesComeFirst,
		"violations are warnings":        testViolations,
		"headlines":                      testHeadlines,
		"text from etcd is not HTML":     testUntrustedText,
		"details survive a refresh":      testDetailsSurviveRefresh,
		"copy button":                    testCopyButton,
		"one history entry per incident": testHistory,
		"lost contact":                   testLostContact,
		"history catches up":             testHistoryCatchesUp,
		"banner needs only the status":   testBannerNeedsOnlyStatus,
		"hidden page sends no requests":  testHiddenPageSendsNoRequests,
		"ten thousand keys":              testTenThousandKeys,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, chromium.newTab(t), newFakeBackend(t))
		})
	}
}

// waitForState waits until the banner has the given state.
func (tab *browserTab) waitForState(state string) {
	tab.t.Helper()
	tab.waitUntil("the state "+state, fmt.Sprintf("document.getElementById('banner').dataset.state === %q", state))
}

// textsJS returns an expression for the text of all visible elements that match
// selector, separated by "|" and with normalized white space.
func textsJS(selector string) string {
	return fmt.Sprintf(`[...document.querySelectorAll(%q)].filter((e) => e.checkVisibility())`+
		`.map((e) => e.innerText.replace(/\s+/g, ' ').trim()).join('|')`, selector)
}

// waitForTexts waits until the visible elements that match selector have exactly
// the given texts.
func (tab *browserTab) waitForTexts(selector string, want ...string) {
	tab.t.Helper()
	tab.waitUntil(fmt.Sprintf("%s to be %q", selector, want),
		fmt.Sprintf("%s === %q", textsJS(selector), strings.Join(want, "|")))
}

// waitForSubstring waits until a visible element that matches selector contains
// the text.
func (tab *browserTab) waitForSubstring(selector, text string) {
	tab.t.Helper()
	tab.waitUntil(fmt.Sprintf("%s to contain %q", selector, text),
		fmt.Sprintf("%s.includes(%q)", textsJS(selector), text))
}

// expandFirstDifference uses the keyboard to open the first difference, and
// waits for its comparison table.
func (tab *browserTab) expandFirstDifference() {
	tab.t.Helper()
	tab.waitUntil("the details of a difference", "document.querySelector('#differences .comparison')")
	tab.eval("document.querySelector('#differences summary').focus()")
	runAction(tab, "press Enter", chromedp.KeyEvent(kb.Enter))
	tab.waitUntil("the details to open", "document.querySelector('#differences details[open] .comparison')")
}

func (tab *browserTab) assertRunbookTopic(selector, topic string) {
	tab.t.Helper()
	href := tab.eval(fmt.Sprintf("document.querySelector(%q).href", selector)).(string)
	if !strings.HasSuffix(href, "/docs/runbook.md#"+topic) {
		tab.t.Errorf("%s links to %s, want the runbook topic %s", selector, href, topic)
	}
}

// checkLayouts checks that the page and its tables fit on a desktop and a phone
// screen, and saves a screenshot of each in both color schemes.
func checkLayouts(t *testing.T, tab *browserTab, name string) {
	t.Helper()
	const overflowsJS = "[document.documentElement, ...document.querySelectorAll('.scrollable')]" +
		".some((e) => e.scrollWidth > e.clientWidth)"
	tab.eval("document.activeElement.blur()")
	for screen, width := range map[string]int{"desktop": 1280, "phone": 390} {
		for scheme, suffix := range map[string]string{"light": "", "dark": "-dark"} {
			tab.emulateScreen(width, scheme)
			if tab.eval(overflowsJS).(bool) {
				t.Errorf("%s: the page or a table is wider than the %s screen", name, screen)
			}
			tab.saveScreenshot("status-" + name + "-" + screen + suffix)
		}
	}
}

const highlightedMemberCells = "#members .differs, #members .attention"

func testHealthyLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.publish(report.EventVerified, consistentReport())
	tab.open(b.url)
	tab.waitForState("consistent")
	tab.waitForSubstring("#summary", "All 3 members")
	tab.waitForTexts("#members tr > th", "etcd-0 "+etcd0, "etcd-1 "+etcd1, "etcd-2 "+etcd2)
	tab.waitForSubstring("#members tr:first-child", "leader 120417 OK")
	tab.waitForTexts(highlightedMemberCells)
	tab.waitForTexts("#next-section, #differences-section, #reasons-section, #history li")
	tab.waitForTexts("#history-note", "No incidents have been recorded.")
	tab.waitForSubstring("#last-scan",
		b.currentStatus().Monitoring.FullScan.AllKeysVerifiedSince.UTC().Format("15:04:05 MST"))
	tab.waitForTexts("#recent-writes", b.currentStatus().Monitoring.RecentWrites.VerificationSummary)
	checkLayouts(t, tab, "healthy")
	tab.assertNoBrowserErrors()
}

func testDivergentLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := divergentReport(missingKey("/registry/minions/worker-007"), changedKey("/registry/pods/shop/cart-7f9c"))
	r.Summary = "etcd-1 is missing 1 key (/registry/minions/worker-007), has different content for 1 key " +
		"and is at a revision 2 lower than the majority (not replication lag)"
	r.Member(etcd1).Revision -= 2
	r.Member(etcd1).RevisionOffset = -2
	r.Member(etcd1).LastVerifiedAt = ago(4 * time.Minute)
	r.Monitoring.FullScan.InProgress, r.Monitoring.FullScan.FractionCompared = true, 0.42
	b.publish(report.EventOpened, r)

	tab.open(b.url)
	tab.waitForState("divergent")
	tab.waitForTexts("#next-command", diagnoseCommand)
	tab.waitForSubstring("#next-clients", "Move clients off etcd-1")
	tab.assertRunbookTopic("#next-runbook", "divergent")
	tab.waitForTexts("#differences summary",
		"node worker-007 is missing on etcd-1", "pod shop/cart-7f9c has different content on etcd-1")
	tab.waitForTexts(highlightedMemberCells,
		"120415 2 lower than the majority (not replication lag)",
		"Divergent 1 missing key 1 key with different content")
	tab.waitForSubstring("#last-scan", "42%")
	tab.waitForSubstring("#timeline li:nth-child(2)", "etcd-1 restarted or reconnected.")
	tab.waitForTexts("#history .badge", "Open")

	tab.waitUntil("the details of the keys", "document.querySelector('.comparison')")
	tab.eval("document.querySelectorAll('#differences details')[1].open = true")
	tab.waitForTexts("details[open] .differs", "≠ 9f86d081", "≠ 118052", "≠ 2")
	checkLayouts(t, tab, "divergent")
	tab.assertNoBrowserErrors()
}

func testMemberDownLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	old := divergentReport(missingKey("/registry/configmaps/default/old"))
	old.CreatedAt, old.Incident.OpenedAt = ago(50*time.Hour), ago(50*time.Hour)
	resolved := resolvedReport(old, report.ResolutionConsistent)
	resolved.CreatedAt = ago(49 * time.Hour)
	b.logEvent(report.EventOpened, old)
	b.logEvent(report.EventResolved, resolved)
	b.setStatus(memberDownReport())

	tab.open(b.url)
	tab.waitForState("inconclusive")
	tab.waitForTexts("#headline", "Consistency cannot be verified: etcd-2 is unreachable")
	tab.waitForTexts(highlightedMemberCells, "Unreachable")
	tab.waitForSubstring("#reasons", "connection refused")
	tab.waitForTexts("#history .badge", "Resolved")
	checkLayouts(t, tab, "member-down")

	b.setStatus(consistentReport())
	tab.waitForState("consistent")
	tab.waitForTexts("#reasons-section, " + highlightedMemberCells)
	tab.assertNoBrowserErrors()
}

func testUrgentNoticesComeFirst(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := memberDownReport()
	r.MarkInconclusive(report.Noticef(report.CodeNoQuorum, "The cluster has no leader."))
	r.Warn(report.Noticef(report.CodeEndpointExcluded, "The endpoint of etcd-2 is out of rotation."))
	r.Warn(r.AlarmNotice("NOSPACE", etcd0))
	b.setStatus(r)

	tab.open(b.url)
	tab.waitForTexts("#urgent strong", "No quorum:", "Alarm:")
	tab.waitForSubstring("#urgent", "NOSPACE is active for etcd-0")
	tab.assertRunbookTopic("#urgent a", "alarm")
	tab.waitForTexts("#warnings li", "The endpoint of etcd-2 is out of rotation.")
	tab.waitUntil("the notices to be above the banner",
		"document.getElementById('urgent').getBoundingClientRect().bottom <= "+
			"document.getElementById('banner').getBoundingClientRect().top")
	checkLayouts(t, tab, "alarm")
	tab.assertNoBrowserErrors()
}

func testViolations(_ *testing.T, tab *browserTab, b *fakeBackend) {
	r := consistentReport()
	r.Warn(report.Noticef(report.CodeDurabilityViolated, "The cluster has lost committed writes."))
	r.Warn(report.Noticef(report.CodeWatchCompletenessViolated, "A watch missed an event."))
	b.setStatus(r)

	tab.open(b.url)
	tab.waitForState("consistent")
	tab.waitForTexts("#urgent strong", "Writes lost:")
	tab.assertRunbookTopic("#urgent a", "rollback")
	tab.waitForSubstring("#warnings li", "A watch missed an event.")
	tab.assertRunbookTopic("#warnings a", "missed-event")
	tab.assertNoBrowserErrors()
}

func testHeadlines(_ *testing.T, tab *browserTab, b *fakeBackend) {
	offset := report.Difference{Type: report.RevisionOffset, DivergentMemberIDs: []string{etcd1}}
	unnamedKeys := divergentReport(missingKey("/a"))
	unnamedKeys.Differences = nil
	paused := consistentReport()
	paused.MarkInconclusive(report.Noticef(report.CodeChecksPaused, "The consistency checks are paused."))

	for headline, r := range map[string]*report.Report{
		// The lost key matters more than the differences that it causes.
		"Data inconsistency: node worker-007 is missing on etcd-1": divergentReport(
			revisionMismatch("/a"), changedKey("/b"), offset, missingKey("/registry/minions/worker-007")),
		"Data inconsistency: service shop/cart has different content on etcd-1": divergentReport(
			changedKey("/registry/services/specs/shop/cart")),
		"Data inconsistency: key /app/config is missing on etcd-1": divergentReport(missingKey("/app/config")),
		"Data inconsistency: the store revision differs on etcd-1": divergentReport(offset),
		"Data inconsistency on etcd-1":                             unnamedKeys,
		"Verifying that the incident is over":                      divergentReport(),
		"Consistency has not been verified":                        paused,
	} {
		b.setStatus(r)
		tab.open(b.url)
		tab.waitForTexts("#headline", headline)
	}

	// Without a majority, the page must not blame either member.
	conflict := changedKey("/registry/configmaps/shop/prices")
	conflict.DivergentMemberIDs, conflict.AgreeingGroups[0].MemberIDs = nil, []string{etcd0}
	r := divergentReport(conflict)
	r.Member(etcd0).Status, r.Member(etcd1).Status = report.MemberConflicting, report.MemberConflicting
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForTexts("#headline", "Data inconsistency: configmap shop/prices has different content on some members")
	tab.assertRunbookTopic("#next-runbook", "no-majority")
	tab.expandFirstDifference()
	tab.waitForTexts(".comparison thead th", "etcd-0", "etcd-1")
	tab.waitForSubstring(".comparison .differs", "≠ 303e7ad3|≠ 9f86d081")
	tab.assertNoBrowserErrors()
}

func testUntrustedText(t *testing.T, tab *browserTab, b *fakeBackend) {
	const markup = `<img src=x onerror="document.title='broken'"><script>alert(1)</script>`
	r := divergentReport(changedKey("/registry/pods/team-a/" + markup))
	r.Cluster.Name, r.Summary, r.NextCommand = markup, markup, markup
	r.Member(etcd1).Name = markup + "\u202e"
	r.Incident.Timeline[0].Message = markup
	r.Monitoring.CoverageDescriptions[0] = markup
	r.Warn(r.AlarmNotice(markup, etcd1))
	b.publish(report.EventOpened, r)

	tab.open(b.url)
	tab.expandFirstDifference()
	for _, selector := range []string{
		"#cluster", "#urgent", "#headline", "#summary", "#next-command", "#differences code", ".comparison thead",
		"#timeline", "#coverage", "#history",
	} {
		tab.waitForSubstring(selector, markup)
	}
	tab.waitForSubstring("#members", markup+`\u202e`)
	if n := tab.eval("document.querySelectorAll('body img, body script').length").(float64); n != 0 {
		t.Errorf("text from etcd created %v elements", n)
	}
	tab.assertNoBrowserErrors()
}

func testDetailsSurviveRefresh(t *testing.T, tab *browserTab, b *fakeBackend) {
	// These revisions would be equal if they were parsed as floating-point
	// numbers.
	d := revisionMismatch("/a")
	d.AgreeingGroups[0].Record.ModRevision, d.AgreeingGroups[1].Record.ModRevision = 1<<53+1, 1<<53
	b.publish(report.EventOpened, divergentReport(d))
	tab.open(b.url)
	tab.expandFirstDifference()
	tab.waitForSubstring(".comparison", "9007199254740993 ≠ 9007199254740992")

	b.publish(report.EventUpdated, divergentReport(d, missingKey("/b")))
	tab.waitForTexts("#differences summary bdi", "key /b", "key /a")
	tab.waitForTexts("#differences details[open] bdi", "key /a")
	if focused := tab.eval("document.activeElement.parentElement.dataset.id"); focused != "/a" {
		t.Errorf("the refresh moved the focus to %v", focused)
	}

	b.setStatus(consistentReport())
	tab.waitForState("consistent")
	tab.waitForTexts("#next-section, #differences-section, #timeline-section")
	tab.assertNoBrowserErrors()
}

func testCopyButton(_ *testing.T, tab *browserTab, b *fakeBackend) {
	b.setStatus(divergentReport(missingKey("/a")))
	tab.open(b.url)
	tab.waitForTexts("#next-command", diagnoseCommand)

	// Parallel tabs share the real clipboard, and only the focused one may use it.
	tab.eval("void (navigator.clipboard.writeText = async (text) => { window.copiedText = text; })")
	tab.eval("document.getElementById('copy').click()")
	tab.waitUntil("the command to be copied", fmt.Sprintf("window.copiedText === %q", diagnoseCommand))

	// The clipboard API does not exist on a page that is served over plain HTTP
	// from another host.
	tab.eval("void Object.defineProperty(navigator, 'clipboard', { value: undefined })")
	tab.eval("document.getElementById('copy').click()")
	tab.waitUntil("the command to be selected", fmt.Sprintf("getSelection().toString().trim() === %q", diagnoseCommand))
	tab.assertNoBrowserErrors()
}

func testHistory(_ *testing.T, tab *browserTab, b *fakeBackend) {
	logOpened := func(id string, age time.Duration) *report.Report {
		r := divergentReport(missingKey("/" + id))
		r.CreatedAt, r.Incident.ID, r.Incident.OpenedAt = ago(age), id, ago(age)
		b.logEvent(report.EventOpened, r)
		return r
	}
	b.logEvent(report.EventVerified, consistentReport())
	logOpened("interrupted", 3*time.Hour)
	b.logEvent(report.EventResolved, resolvedReport(logOpened("abandoned", 2*time.Hour), report.ResolutionAbandoned))
	b.publish(report.EventOpened, divergentReport(missingKey("/a")))
	open := divergentReport(missingKey("/a"), missingKey("/b"))
	b.publish(report.EventUpdated, open)

	tab.open(b.url)
	tab.waitForTexts("#history .badge", "Open", "Abandoned", "Unknown")

	// A resolved incident is still described by what was wrong.
	b.setStatus(consistentReport())
	tab.waitForState("consistent")
	b.logEvent(report.EventResolved, resolvedReport(open, report.ResolutionConsistent))
	tab.waitForTexts("#history .badge", "Resolved", "Abandoned", "Unknown")
	tab.waitForSubstring("#history li:first-child", open.Summary)

	// An incident that is reopened keeps its entry.
	b.publish(report.EventOpened, divergentReport(missingKey("/a")))
	tab.waitForTexts("#history .badge", "Open", "Abandoned", "Unknown")
	tab.assertNoBrowserErrors()
}

// testLostContact checks that the page never keeps showing a consistent cluster
// when it cannot obtain a report, and that it recovers afterwards.
func testLostContact(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.setFault(abortRequest, "/v1/status")
	tab.open(b.url)
	tab.waitForTexts("#headline", "Cannot reach Parallax")
	tab.waitForTexts("#main")

	respondWith := func(code int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(code)
			_, _ = io.WriteString(w, body) // fails if the browser has disconnected
		}
	}
	for name, fault := range map[string]http.HandlerFunc{
		"connection closed": abortRequest,
		"no response":       func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
		"gateway error":     respondWith(http.StatusBadGateway, ""),
		"malformed report":  respondWith(http.StatusOK, `{"schema": "parallax.report/v1", "status": "consistent"}`),
	} {
		t.Log(name)
		b.restore()
		tab.waitForState("consistent")
		b.setFault(fault, "/v1/status")
		tab.waitForState("disconnected")
		tab.waitForTexts("#headline", "Lost contact with Parallax")
		tab.waitUntil("the title to change and the old report to turn gray",
			"document.title.includes('Lost contact') && "+
				"getComputedStyle(document.getElementById('main')).filter === 'grayscale(1)'")
	}
	checkLayouts(t, tab, "disconnected")
}

func testHistoryCatchesUp(_ *testing.T, tab *browserTab, b *fakeBackend) {
	open := divergentReport(missingKey("/a"))
	b.publish(report.EventOpened, open)
	tab.open(b.url)
	tab.waitForTexts("#history .badge", "Open")

	b.goDown()
	tab.waitForState("disconnected")
	b.setStatus(consistentReport())
	b.logEvent(report.EventResolved, resolvedReport(open, report.ResolutionConsistent))
	b.restore()
	tab.waitForState("consistent")
	tab.waitForTexts("#history .badge", "Resolved")
	tab.waitForTexts("#history-note")
}

// testBannerNeedsOnlyStatus checks that a divergence is shown even if the
// divergence log and the list of keys are unavailable.
func testBannerNeedsOnlyStatus(_ *testing.T, tab *browserTab, b *fakeBackend) {
	b.setStatus(divergentReport(missingKey("/a")))
	b.setFault(http.NotFound, "/v1/incident", "/v1/incident/keys")
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.waitForTexts("#differences summary", "key /a is missing on etcd-1")
	tab.waitForSubstring("#history-note", "may be incomplete")
}

// testHiddenPageSendsNoRequests checks that a hidden page is idle and shows no
// result, and that it catches up when it becomes visible. Browsers allow only
// six connections per host across all tabs.
func testHiddenPageSendsNoRequests(t *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	tab.waitForTexts("#history-note", "No incidents have been recorded.")
	setHidden := func(hidden bool) {
		tab.eval(fmt.Sprintf("void Object.defineProperty(document, 'hidden', { configurable: true, get: () => %v })",
			hidden))
		tab.eval("document.dispatchEvent(new Event('visibilitychange'))")
	}

	setHidden(true)
	tab.waitForState("loading")
	tab.waitUntil("the title to show no result", "document.title === 'Parallax'")
	tab.eval("new Promise((done) => setTimeout(done, 1000))") // pending requests finish
	before := b.numRequests.Load()
	b.publish(report.EventOpened, divergentReport(missingKey("/a")))
	tab.eval("new Promise((done) => setTimeout(done, 5000))") // two refresh intervals
	if n := b.numRequests.Load() - before; n != 0 {
		t.Errorf("the hidden page sent %d requests", n)
	}

	setHidden(false)
	tab.waitForState("divergent")
	tab.waitForTexts("#history .badge", "Open")
	tab.assertNoBrowserErrors()
}

// testTenThousandKeys checks that the page renders only a few of 10,000
// divergent keys, so that it does not freeze.
func testTenThousandKeys(_ *testing.T, tab *browserTab, b *fakeBackend) {
	differences := make([]report.Difference, 10_000)
	for i := range differences {
		differences[i] = missingKey(fmt.Sprintf("/registry/pods/team/p%05d", i))
	}
	b.publish(report.EventOpened, divergentReport(differences...))
	tab.open(b.url)
	tab.waitUntil("20 rows with details", "document.querySelectorAll('#differences .comparison').length === 20")
	tab.waitForSubstring("#differences-note", "20 of 10,000")
	tab.assertNoBrowserErrors()
}
