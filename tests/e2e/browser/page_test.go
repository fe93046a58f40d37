package browser

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// TestStatusPage runs all subtests in one browser. They spend most of their
// time waiting for the page to refresh, so they run in parallel.
func TestStatusPage(t *testing.T) {
	chromium := startBrowser(t)
	for name, test := range map[string]func(*testing.T, *browserTab, *fakeBackend){
		"layout when healthy":        testHealthyLayout,
		"layout when divergent":      testDivergentLayout,
		"layout when resolved":       testResolvedLayout,
		"layout with many keys":      testManyKeysLayout,
		"layout with notices":        testNoticesLayout,
		"layout of an observer":      testObserverLayout,
		"layout during a tie":        testTieLayout,
		"layout while confirming":    testConfirmingLayout,
		"layout with five members":   testFiveMembersLayout,
		"plot":                       testPlot,
		"refusal and failover":       testRefusalAndFailover,
		"kinds and counts":           testKindsAndCounts,
		"text from etcd is not HTML": testUntrustedText,
		"details survive a refresh":  testDetailsSurviveRefresh,
		"host, uptime and version":   testInstance,
		"lost contact":               testLostContact,
		"hidden page has no verdict": testHiddenPage,
		"spaces in keys":             testSpacesInKeys,
		"similar member names":       testSimilarNames,
		"failed poll keeps place":    testFailedPollKeepsPlace,
		"words are not broken":       testWordsAreNotBroken,
		"copy with the keyboard":     testCopyWithKeyboard,
		"keys that caused a tie":     testKeysOfTie,
		"selected time is kept":      testSelectedTime,
		"right-to-left text":         testRightToLeft,
		"flags are not broken":       testFlagsAreNotBroken,
		"table of clients":           testClientTable,
		"many clients":               testManyClients,
		"clients that are not shown": testClientsNotShown,
		"names of clients are text":  testHostileClient,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, chromium.newTab(t), newFakeBackend(t))
		})
	}
}

// waitForState waits until the page has the given state.
func (tab *browserTab) waitForState(state string) {
	tab.t.Helper()
	tab.waitUntil("the state "+state, fmt.Sprintf("document.body.dataset.state === %q", state))
}

// textsJS returns an expression for the text of all visible elements that match
// selector, separated by "|" and with normalized white space.
func textsJS(selector string) string {
	return fmt.Sprintf(`[...document.querySelectorAll(%q)]`+
		`.filter((e) => e.checkVisibility({ visibilityProperty: true }))`+
		`.map((e) => (e.innerText ?? e.textContent).replace(/\s+/g, ' ').trim()).join('|')`, selector)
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

// expandFirstDifference uses the keyboard to open the first difference.
func (tab *browserTab) expandFirstDifference() {
	tab.t.Helper()
	tab.waitForState("divergent")
	tab.eval("document.querySelector('summary').focus()")
	runAction(tab, "press Enter", chromedp.KeyEvent(kb.Enter))
	tab.waitUntil("the details to open", "document.querySelector('details[open]')")
}

// checkLayouts checks that the page is no wider than a desktop or a phone screen, and that a laptop shows both
// banners and the first step without scrolling. It saves a screenshot of the desktop and the phone in both color
// schemes.
func checkLayouts(t *testing.T, tab *browserTab, name string) {
	t.Helper()
	const overflowsJS = "[...document.querySelectorAll('html, section')].some((e) => e.scrollWidth > e.clientWidth)"
	runAction(tab, "set the viewport", chromedp.EmulateViewport(1366, 768))
	if tab.eval("[...document.querySelectorAll('#verdict, #clients-section, #steps li:first-child')]" +
		".some((e) => e.getBoundingClientRect().bottom + scrollY > innerHeight)").(bool) {
		t.Error("a banner or the first step is below the end of a laptop's screen")
	}
	tab.eval("document.activeElement.blur()")
	for screen, width := range map[string]int{"desktop": 1080, "phone": 360} {
		for scheme, suffix := range map[string]string{"light": "", "dark": "-dark"} {
			tab.emulateScreen(width, scheme)
			if tab.eval(overflowsJS).(bool) {
				t.Errorf("the page is wider than the %s screen", screen)
			}
			tab.saveScreenshot("status-" + name + "-" + screen + suffix)
		}
	}
	tab.assertNoBrowserErrors()
}

func testHealthyLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	tab.waitForTexts("h2", "✓ Consistent", "✓ Clients: protected", "Members", "Last hour", "Clients")
	tab.waitForSubstring("#summary", "All 3 members")
	tab.waitForTexts("#cluster, #cluster-id, #activity dd",
		"prod-eu-3", "Cluster ID ef37ad9dc622a7c4", "48,000 keys in the last hour", "9,310 keys, 12 minutes ago")
	tab.waitForSubstring("#members", "etcd-1 leader ok 41 2 ms 120417 212.0 MiB")
	tab.waitForTexts("#clients dd",
		"proxy with PID 812 on cp1, listening on https://127.0.0.1:23790",
		"--wait-for-majority is on, and --reset-watches is auto",
		"active; 4,512,000 responses protected, 0 unprotected, 0 withheld")
	tab.waitForTexts("#diagram text",
		"Clients", "126", "Parallax", "proxy", "41", "etcd-1", "ok", "42", "etcd-2", "ok", "43", "etcd-3", "ok")
	tab.waitForTexts("#plot g text",
		"Client requests peak 92,000/min", "Keys compared peak 1,000/min", "Unprotected responses none")
	tab.waitForTexts("#no-action, #notices", "No action is needed.")
	checkLayouts(t, tab, "healthy")
}

func testDivergentLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := divergentReport(
		missingKey("/registry/minions/worker-007"), keyFinding(divergence.ChangedKey, "/registry/pods/shop/cart-7f9c"))
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForTexts("h2", "≠ Divergent", "✓ Clients: protected",
		"Next steps", "Incident 770c91d2", "2 keys differ", "Members", "Last hour", "Clients")
	tab.waitForTexts("#safety.good p, #notices", "126 connections use etcd-1 and etcd-3. etcd-2 is drained.")
	tab.waitForTexts(".path:has(.cross) text, .box.error text", "0", "etcd-2", "divergent, drained")
	tab.waitForTexts("#summary", "etcd-2 differs from etcd-1 and etcd-3.")
	tab.waitForTexts("#history dt", "Detected", "First key", "Other keys", "Drain", "Writes")
	tab.waitForTexts("details",
		"/registry/minions/worker-007 etcd-2 missing", "/registry/pods/shop/cart-7f9c etcd-2 value differs")
	tab.waitForSubstring("#members", "etcd-2 follower divergent, drained 0 2 ms 120417")
	tab.waitForTexts("ol :is(p, code), #no-action", r.NextSteps[0].Text, checkCommand, r.NextSteps[1].Text)
	tab.expandFirstDifference()
	tab.waitForSubstring("details p", "etcd-2: key does not exist")
	checkLayouts(t, tab, "divergent")

	b.setStatus(consistentReport())
	tab.waitForTexts("h2, .error, .cross, #steps",
		"✓ Consistent", "✓ Clients: protected", "Members", "Last hour", "Clients")
}

func testResolvedLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := stateWithHistory(missingKey("/registry/minions/worker-007"))
	s.Detector.History.ClosedAt = s.Now.Add(-10 * time.Minute)
	s.Detector.History.IsVerified = true
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("h2, #no-action",
		"✓ Consistent", "✓ Clients: protected", "Last incident 770c91d2", "Members", "Last hour", "Clients")
	tab.waitForSubstring("#history", "worker-007 differed on etcd-2")
	tab.waitForSubstring("#history", "the members' data matched again")
	checkLayouts(t, tab, "resolved")
}

func testManyKeysLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	findings := []*divergence.Finding{
		keyFinding(divergence.KeyRevisionMismatch, "/a"), keyFinding(divergence.MoreKeys, "/b"),
	}
	for i := range 10_000 {
		findings = append(findings, missingKey(fmt.Sprintf("/registry/pods/monitoring/kube_state_metrics_%020d", i)))
	}
	b.setStatus(divergentReport(findings...))
	tab.open(b.url)
	tab.waitForTexts("#key-count, #omitted, a[href='v1/log']",
		"More than 10,000 keys differ", "This list shows 10 of the keys.", "divergence log")
	tab.waitForTexts("#steps li:first-child code", checkCommand)
	checkLayouts(t, tab, "many-keys")
}

func testNoticesLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := healthyState()
	s.Members[2] = report.Member{ID: s.Members[2].ID, Name: "etcd-3", Status: report.MemberUnreachable}
	s.MemberProblems = map[string]cluster.Problem{s.Members[2].ID: {Message: "timeout"}}
	s.Warnings = []report.Notice{report.Noticef(report.CodeDurabilityViolated, "The cluster has lost writes.")}
	r := status.Build(s)
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForTexts("#headline, #notices li, #steps-section h2",
		"? Inconclusive", "Warning: The cluster has lost writes.", r.InconclusiveReasons[0].Message, "Next steps")
	tab.waitForTexts("#safety.warning h2", "? Clients: degraded")
	assert.Contains(t, tab.eval("document.title"), "1 warning")
	checkLayouts(t, tab, "notices")
}

func testObserverLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := healthyState()
	s.Proxy = nil
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("h2", "✓ Consistent", "Observing only", "Members", "Last hour")
	tab.waitForTexts("#diagram text, .path.used",
		"Parallax", "observer", "etcd-1", "ok", "etcd-2", "ok", "etcd-3", "ok")
	tab.waitForTexts("#plot g text", "Keys compared peak 1,000/min")
	tab.waitForSubstring("table", "Member Status Revision")
	tab.waitForSubstring("table", "etcd-1 leader ok 120417")
	checkLayouts(t, tab, "observer")

	// No member has responded yet.
	s.Members, s.LastHour = nil, nil
	b.setStatus(status.Build(s))
	tab.waitForTexts("#diagram text, #plot g text",
		"Parallax", "observer", "etcd", "member unknown", "Keys compared none")
	tab.assertNoBrowserErrors()
}

func testTieLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	tie := missingKey("/registry/minions/worker-007")
	tie.Divergent, tie.Groups[1].Members = nil, []quorum.MemberID{2, 4}
	state := incident.State{ID: "770c91d2", OpenedAt: time.Now(), Suspects: []quorum.MemberID{1, 2, 3, 4}}
	s := stateWithMembers(4)
	s.Detector.Incident = openIncident(state, tie)
	s.Detector.History = incident.History{State: state, Findings: []*divergence.Finding{tie}}
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts(".error h2", "≠ Divergent", "! Clients: at risk")
	tab.waitForTexts(".box.error .name, .cross", "etcd-1", "etcd-2", "etcd-3", "etcd-4")
	checkLayouts(t, tab, "tie")
}

func testConfirmingLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := stateWithHistory(missingKey("/registry/minions/worker-007"))
	s.Members[1].ID = "4" // the repair has replaced the member
	s.Detector.Incident.State = incident.State{ID: s.Detector.History.ID, OpenedAt: s.Detector.History.OpenedAt}
	s.Proxy.Drain.Caches = report.CachesStale
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("#headline, .warning h2, .error", "↻ Confirming the repair", "! Clients: moved")
	tab.waitForSubstring("#steps", restartStep)
	checkLayouts(t, tab, "confirming")
}

func testFiveMembersLayout(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := stateWithMembers(5)
	s.Members[4].Name = "production-control-plane-5"
	s.Proxy.NumConnections += 1000
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts(".path text", "1,215", "41", "42", "43", "44", "45", "1,000")
	tab.waitForTexts(".box.good .name, .box.warning .caption, #no-action",
		"etcd-1", "etcd-2", "etcd-3", "etcd-4", "production-control-plane-5", "member unknown")
	checkLayouts(t, tab, "five-members")
}

func testPlot(t *testing.T, tab *browserTab, b *fakeBackend) {
	// waitForSpan waits until one rectangle matches selector, and covers the given minutes of the plot.
	waitForSpan := func(selector string, first, length int) {
		t.Helper()
		tab.waitUntil(fmt.Sprintf("%s to cover %d minutes from minute %d", selector, length, first), fmt.Sprintf(
			"[...document.querySelectorAll(%q)].flatMap((e) => [e.x, e.width])"+
				".map((n) => Math.round(0.6 * n.baseVal.valueInSpecifiedUnits)).join() === '%d,%d'",
			selector, first, length))
	}
	s := stateWithHistory(missingKey("/a"))
	s.Detector.History.ClosedAt = s.Now.Add(-10 * time.Minute)
	s.LastHour[45].Unprotected = 3
	s.LastHour = s.LastHour[15:]
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("#plot g text",
		"Incident", "Client requests peak 92,000/min", "Keys compared peak 1,000/min",
		"Unprotected responses peak 3/min")
	waitForSpan("[data-id=unprotected] rect", 45, 1)
	waitForSpan(".incident rect", 19, 31)
	checkLayouts(t, tab, "plot")

	// A refresh moves the existing shapes, and cuts the incident off at the left edge.
	s.Now = s.Now.Add(30 * time.Minute)
	b.setStatus(status.Build(s))
	waitForSpan("[data-id=unprotected] rect", 15, 1)
	waitForSpan(".incident rect", 0, 20)

	s.Now = s.Now.Add(20 * time.Minute)
	b.setStatus(status.Build(s))
	tab.waitForTexts(".incident, [data-id=unprotected]", "Unprotected responses none")
	tab.assertNoBrowserErrors()
}

func testRefusalAndFailover(t *testing.T, tab *browserTab, b *fakeBackend) {
	hostileName := "<img/src=x/onerror=alert(1)>" + strings.Repeat("W", 35)
	s := healthyState()
	startedAt := time.Date(2026, 1, 2, 3, 2, 11, 0, time.UTC)
	s.Proxy.NumConnections = 0 // with old connections, the clients would only be degraded
	for i := range s.Members {
		s.Members[i].ClientConnections = new(0)
	}
	s.Proxy.Admission = proxy.Admission{IsBlocked: true, Refusals: []proxy.Refusal{{
		Reason: "tls_handshake", Connections: 14, Address: "10.0.0.9",
		FirstAt: s.Now.Add(-time.Minute), LastAt: s.Now,
		Err: fmt.Errorf("the common name %s is not listed in --client-cert-allowed-cn", hostileName+"\u202e"),
	}}}
	s.Proxy.Failovers = []report.Failover{{
		Member: "etcd-1", Cause: report.FailoverUnreachable, Action: "close", Connections: 66,
		StartedAt: report.Time{Time: startedAt}, EndedAt: report.Time{Time: startedAt.Add(21 * time.Second)},
	}}
	r := status.Build(s)
	r.Members[1].Status, r.Members[1].ProbeSeconds = report.MemberStalled, 1
	r.Members[2].Status = report.MemberNoLeader
	r.AddLabels()
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForSubstring("#summary", "clients are being refused")
	tab.waitForTexts("#safety.error h2", "! Clients: not served")
	assert.Contains(t, tab.eval("document.title"), "not served")
	tab.waitForTexts("#steps code, #clients dt",
		"Mode", "Options", "Refused", "Failover", "Majority", "parallax runbook refused")
	tab.waitForSubstring("#clients", hostileName+`\u202e`)
	tab.waitForSubstring("#clients", "03:02:11 UTC, for 21s: etcd-1 was unreachable")
	tab.waitForTexts("#members .warning", "stalled", "no leader")
	checkLayouts(t, tab, "refused")

	// Several lines can have the same label.
	clients := r.Monitoring.Clients
	failover := clients.Details[1]
	clients.Details = []report.Detail{failover, {Label: failover.Label, Text: "another"}}
	b.setStatus(r)
	tab.waitForTexts("[data-id=Failover] dd", failover.Text, "another")

	b.setStatus(consistentReport())
	tab.waitForTexts("#clients dt", "Mode", "Options", "Majority")
}

func testInstance(_ *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	tab.waitForTexts("#host, #process", "cp1", "up 2 days · v0.1.0")
	tab.waitUntil("the host in the title", "document.title.includes('cp1')")

	// The host's clock is a day behind the browser's.
	s := healthyState()
	s.Now = s.Now.Add(-24 * time.Hour)
	s.Instance.StartedAt.Time = s.Now.Add(-90 * time.Second)
	b.setStatus(status.Build(s))
	tab.waitForTexts("#process", "up 1 minute · v0.1.0")

	b.statusHandler.Store(new(respondWith(http.StatusBadGateway, "")))
	tab.waitForTexts("header p", "cp1")
}

func testKindsAndCounts(_ *testing.T, tab *browserTab, b *fakeBackend) {
	tie := missingKey("/tie")
	tie.Divergent = nil
	r := divergentReport(
		keyFinding(divergence.KeyRevisionMismatch, "/a"),
		&divergence.Finding{Kind: divergence.RevisionOffset},
		&divergence.Finding{Kind: divergence.LeaseMismatch, Subject: "1f"},
		&divergence.Finding{Kind: divergence.MemberListMismatch, Subject: "2e"},
		keyFinding("unknown_kind", "/b"), keyFinding(divergence.ExtraKey, "lower"), tie)
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForTexts("summary",
		"lower etcd-2 extra key",
		"/tie no majority missing on etcd-2",
		"store revision no majority differs (not replication lag)",
		"lease 1f no majority differs",
		"member list entry 2e no majority differs",
		"keys such as /a etcd-2 revision numbers differ",
		"/b etcd-2 4,081 bytes, hash d4735e3a, version 2, created at revision 2201, modified at revision 118052")
	tab.waitForTexts("#key-count", "2 keys differ")
	tab.waitForSubstring("#history", "First key lower ")
	tab.assertNoBrowserErrors()
}

func testUntrustedText(t *testing.T, tab *browserTab, b *fakeBackend) {
	const markup = `<img src=x onerror="document.title='broken'"><script>alert(1)</script>`
	r := divergentReport(missingKey("/a"))
	r.Warn(report.Notice{Code: report.CodeAlarmActive})
	fields := map[string]*string{
		"#cluster": &r.Cluster.Name, "#summary": &r.Summary,
		"#steps p": &r.NextSteps[0].Text, "#steps code": &r.NextSteps[0].Command,
		"#members": &r.Members[1].Name, "#notices": &r.Warnings[0].Message,
		"summary code": &r.Differences[0].ItemLabel, "summary span span": &r.Differences[0].ProblemLabel,
		"#clients-summary": &r.Monitoring.Clients.Summary, "#clients": &r.Monitoring.Settings[0].Text,
		"#diagram .box.good": &r.Members[0].Name, "#diagram .caption": &r.Members[1].StatusLabel,
		"details p:first-of-type": &r.Differences[0].AgreeingGroups[0].DataDescription,
		"#history":                &r.Incident.Details[0].Text,
		"#host":                   &r.Monitoring.Instance.Host,
	}
	for _, field := range fields {
		*field = markup + "\u202e"
	}
	r.Members[2].Name = "<script>\u202e</script>" // short enough for the diagram to show all of it
	b.setStatus(r)
	tab.open(b.url)
	tab.expandFirstDifference()
	for selector := range fields {
		tab.waitForSubstring(selector, markup+`\u202e`)
	}
	tab.waitForSubstring("#diagram .name", `<script>\u202e</script>`)
	if n := tab.eval("document.querySelectorAll('body img, body script').length").(float64); n != 0 {
		t.Errorf("text from etcd created %v elements", n)
	}
	tab.assertNoBrowserErrors()
}

func testDetailsSurviveRefresh(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.setStatus(divergentReport(missingKey("/a"), missingKey("/gone")))
	tab.open(b.url)
	tab.expandFirstDifference()
	tab.eval("getSelection().selectAllChildren(document.querySelector('summary code'))")

	// The open row moves down and changes its kind.
	r := divergentReport(missingKey("/b"), keyFinding(divergence.ChangedKey, "/a"))
	r.Members[0].Revision = 1<<53 + 1 // a floating-point number would round it
	b.setStatus(r)
	tab.waitForTexts("summary code", "/b", "/a")
	tab.waitForTexts("details[open] summary", "/a etcd-2 value differs")
	tab.waitForSubstring("#members", "9007199254740993")
	if !tab.eval("document.activeElement.matches('details[open] summary')").(bool) {
		t.Error("the refresh moved the focus")
	}
	if selected := tab.eval("getSelection().toString()"); selected != "/a" {
		t.Errorf("the selection is %q after a refresh, want /a", selected)
	}
	tab.assertNoBrowserErrors()
}

// testLostContact checks that the page never keeps showing a consistent cluster
// when it cannot obtain a report, and that it recovers afterwards.
func testLostContact(t *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	for name, fault := range map[string]http.HandlerFunc{
		"connection closed": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"no response":       func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
		"gateway error":     respondWith(http.StatusBadGateway, ""),
		"malformed report":  respondWith(http.StatusOK, `{"schema": "parallax.report/v1", "status": "consistent"}`),
	} {
		t.Log(name)
		b.setStatus(consistentReport())
		tab.waitForTexts("h2", "✓ Consistent", "✓ Clients: protected", "Members", "Last hour", "Clients")
		b.statusHandler.Store(&fault)
		tab.waitForTexts("#headline, #clients-headline, #no-action", "! Cannot reach Parallax")
		assert.Contains(t, tab.eval("getComputedStyle(document.querySelector('#report')).filter"), "grayscale")
		tab.waitUntil("the title to change", "document.title.includes('Cannot reach')")
	}
}

func testHiddenPage(_ *testing.T, tab *browserTab, b *fakeBackend) {
	tab.open(b.url)
	tab.waitForState("consistent")
	setHidden := func(hidden bool) {
		tab.eval(fmt.Sprintf("void Object.defineProperty(document, 'hidden', { configurable: true, get: () => %v })",
			hidden))
		tab.eval("document.dispatchEvent(new Event('visibilitychange'))")
	}

	setHidden(true)
	tab.waitForState("loading")
	b.setStatus(divergentReport(missingKey("/a")))
	setHidden(false)
	tab.waitForState("divergent")
	tab.assertNoBrowserErrors()
}
