package browser

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// These subtests of TestStatusPage check that an operator can read and copy what the page shows.

// exactTexts returns the rendered text of the elements that match selector, with its white space.
func (tab *browserTab) exactTexts(selector string) any {
	tab.t.Helper()
	return tab.eval(fmt.Sprintf("[...document.querySelectorAll(%q)].map((e) => e.innerText)", selector))
}

func testSpacesInKeys(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := divergentReport(missingKey("/顧客/山田\u3000太郎"), missingKey("/a b"), missingKey("/a  b"), missingKey("/a b "))
	r.NextSteps[0].Command = "parallax check '--cacert=/my  files/ca.crt'"
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForState("divergent")

	assert.Equal(t, []any{`"/顧客/山田\u3000太郎"`, `/a b`, `"/a  b"`, `"/a b "`}, tab.exactTexts("summary code"))
	assert.Equal(t, []any{r.NextSteps[0].Command}, tab.exactTexts("#steps code"))
	assert.Contains(t, tab.eval("document.querySelector('#history').innerText"), `"/顧客/山田\u3000太郎" is missing`)
	checkLayouts(t, tab, "spaces")
}

// longName returns a name that differs from the other members' names only in the middle.
func longName(id quorum.MemberID) string { return fmt.Sprintf("k8s-control-plane-%d.example.com", id) }

func testSimilarNames(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := divergentReport(missingKey("/a"))
	for i := range r.Members {
		r.Members[i].Name = longName(quorum.MemberID(i + 1))
	}
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForState("divergent")

	assert.Equal(t, longName(1)+"|"+longName(2)+"|"+longName(3), tab.eval(textsJS(".box:is(.good, .error) .name")))
	assert.Empty(t, tab.eval(`[...document.querySelectorAll('.box text')].filter((e) => {
		const text = e.getBoundingClientRect(), box = e.closest('.box').querySelector('rect').getBoundingClientRect();
		return text.width > box.width || text.bottom > box.bottom;
	}).map((e) => e.textContent)`), "text that does not fit in its box")
	checkLayouts(t, tab, "similar-names")
}

func testFailedPollKeepsPlace(t *testing.T, tab *browserTab, b *fakeBackend) {
	const positionJS = "document.querySelector('summary').getBoundingClientRect().top"
	r := divergentReport(missingKey("/a"))
	b.setStatus(r)
	tab.open(b.url)
	tab.emulateScreen(360, "light")
	tab.expandFirstDifference()
	tab.eval("document.querySelector('summary').scrollIntoView({ block: 'center' })")
	position := tab.eval(positionJS)

	b.statusHandler.Store(new(respondWith(http.StatusBadGateway, "")))
	tab.waitForState("disconnected")
	assert.GreaterOrEqual(t, tab.eval("document.querySelector('#headline').getBoundingClientRect().top"), 0.0,
		"the error must be on the screen")
	tab.saveScreenshot("status-disconnected-phone")

	b.setStatus(r)
	tab.waitForState("divergent")
	assert.InDelta(t, position, tab.eval(positionJS), 2, "the key's position on the screen")
	assert.Equal(t, true, tab.eval("document.activeElement.matches('details[open] summary')"), "the key has the focus")
}

func testWordsAreNotBroken(t *testing.T, tab *browserTab, b *fakeBackend) {
	r := divergentReport(missingKey("/a"))
	r.Members[0].Name = longName(1)
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.emulateScreen(360, "light")
	assert.Empty(t, tab.eval(`[...document.querySelectorAll('h2, th, th .word, td, dt, small')]
		.flatMap((e) => [...e.childNodes]).filter((node) => node instanceof Text)
		.flatMap((node) => [...node.data.matchAll(/\w+/g)].filter((word) => {
			const range = new Range();
			range.setStart(node, word.index);
			range.setEnd(node, word.index + word[0].length);
			return range.getClientRects().length > 1;
		}).map(String))`), "words that span two lines")
}

func testCopyWithKeyboard(t *testing.T, tab *browserTab, b *fakeBackend) {
	b.setStatus(divergentReport(missingKey("/a")))
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.eval("addEventListener('copy', () => { window.copied = getSelection().toString(); })")

	runAction(tab, "tab past the link to the runbook", chromedp.KeyEvent(kb.Tab+kb.Tab))
	require.Equal(t, "Copy", tab.eval("document.activeElement.innerText"))
	// Record the labels, because a slow test could miss a label that lasts only for a few seconds.
	tab.eval(`window.labels = new Set();
		new MutationObserver(() => labels.add(document.activeElement.innerText))
			.observe(document.activeElement, { subtree: true, childList: true, characterData: true })`)
	runAction(tab, "press Enter", chromedp.KeyEvent(kb.Enter))
	assert.Equal(t, checkCommand, tab.eval("window.copied ?? ''"))
	require.Contains(t, tab.eval("[...labels]"), "Copied")
	tab.saveScreenshot("status-copied")
	tab.waitForTexts("#steps button", "Copy")
	tab.assertNoBrowserErrors()
}

// rangeOfJS defines rangeOf, which returns the first occurrence of text in the element that matches selector.
const rangeOfJS = `window.rangeOf = (selector, text) => {
	const root = document.querySelector(selector), start = root.textContent.indexOf(text);
	if (start < 0) throw new Error(root.textContent + ' lacks ' + text);
	const locate = (offset) => {
		const walker = document.createTreeWalker(root, NodeFilter.SHOW_TEXT);
		while (offset >= walker.nextNode().length) offset -= walker.currentNode.length;
		return [walker.currentNode, offset];
	};
	const range = new Range(), [last, lastOffset] = locate(start + text.length - 1);
	range.setStart(...locate(start));
	range.setEnd(last, lastOffset + 1);
	return range;
}; undefined`

func testSelectedTime(t *testing.T, tab *browserTab, b *fakeBackend) {
	const selected = "2026-01-02 03:02:11 UTC"
	r := divergentReport(missingKey("/a"))
	show := func(text string) {
		r.Incident.Details[0].Text = text
		b.setStatus(r)
	}
	show("999 keys at " + selected + " (59 seconds ago)")
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.eval(rangeOfJS)
	tab.eval(fmt.Sprintf("getSelection().addRange(rangeOf('#history dd', %q))", selected))

	show("1,000 keys at " + selected + " (now)")
	tab.waitForTexts("#history div:first-child dd", "1,000 keys at "+selected+" (now)")
	assert.Equal(t, selected, tab.eval("getSelection().toString()"))
}

func testRightToLeft(t *testing.T, tab *browserTab, b *fakeBackend) {
	const hebrew, arabic = "/שלום/", "/سلام/"
	findings := []*divergence.Finding{missingKey("/a")}
	for prefix, n := range map[string]int{hebrew: 7, arabic: 5, "/b/": 3} {
		for i := range n {
			findings = append(findings, missingKey(fmt.Sprint(prefix, i)))
		}
	}
	r := divergentReport(findings...)
	text := "7 in " + hebrew + ", 5 in " + arabic + ", 3 in /b/"
	r.Summary, r.NextSteps[0].Text = text, text
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.eval(rangeOfJS)

	parts := []string{"7", "שלום", ", 5", "سلام", ", 3"}
	for selector, parts := range map[string][]string{
		"[data-id='Other keys'] dd": parts, "#summary": parts, "#steps p": parts,
		"#differences [data-id$='שלום/0'] code": {"שלום", "0"},
	} {
		var positions []float64
		for _, part := range parts {
			left := fmt.Sprintf("rangeOf(%q, %q).getBoundingClientRect().left", selector, part)
			positions = append(positions, tab.eval(left).(float64))
		}
		assert.IsIncreasing(t, positions, selector)
	}
	checkLayouts(t, tab, "right-to-left")
}

func testFlagsAreNotBroken(t *testing.T, tab *browserTab, b *fakeBackend) {
	const (
		text = "parallax check-snapshot --wait-for-majority --read-keys /var/lib/etcd-1 " +
			"--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt"
		words = "parallax check-snapshot --wait-for-majority --read-keys /var/lib/etcd-1 " +
			"--cert kubernetes healthcheck-client.crt"
	)
	r := divergentReport(missingKey("/a"))
	r.Warn(report.Noticef(report.CodeNearQuota, "%s", text))
	r.NextSteps[0].Text, r.NextSteps[0].Command, r.Monitoring.LogCommand = text, text, text
	r.Monitoring.Clients.Summary, r.Incident.Details[0].Text = text, text
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForState("divergent")
	tab.eval(rangeOfJS)

	const brokenJS = `['#notices', '#steps p', '#steps code', '#log-command', '#clients-summary', '#history dd']
		.flatMap((selector) => %q.split(' ').filter((word) => rangeOf(selector, word).getClientRects().length > 1)
			.map((word) => word + ' in ' + selector))`
	for _, width := range []int{360, 390, 430} {
		tab.emulateScreen(width, "light")
		assert.Empty(t, tab.eval(fmt.Sprintf(brokenJS, words)), "words that span two lines at %d pixels", width)
	}
}

// In testKeysOfTie, etcd-2 lacks more keys than a report lists. The cluster then loses its majority
// over two newer keys.
func testKeysOfTie(t *testing.T, tab *browserTab, b *fakeBackend) {
	var findings []*divergence.Finding
	for i := range 500 {
		findings = append(findings, missingKey(fmt.Sprint("/old/", i)))
	}
	onThird, tie := missingKey("/missing-on-3"), missingKey("/three-values")
	onThird.Divergent = []quorum.MemberID{3}
	onThird.Groups[0].Members, onThird.Groups[1].Members = []quorum.MemberID{1, 2}, onThird.Divergent
	tie.Divergent = nil
	onThird.WriteRevision++
	tie.WriteRevision++
	findings = append(findings, onThird, tie)

	s := stateWithHistory(findings...)
	s.Detector.Incident = openIncident(s.Detector.History.State, findings...)
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("#key-count, #omitted", "502 keys differ", "This list shows 10 of the keys.")
	assert.Subset(t, tab.exactTexts("summary code"), []any{"/old/0", "/missing-on-3", "/three-values"})
	checkLayouts(t, tab, "tie-with-many-keys")
}
