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
	assert.Empty(t, tab.eval(`[...document.querySelectorAll('h2, th, td, dt, small')]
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
	runAction(tab, "press Enter", chromedp.KeyEvent(kb.Enter))
	assert.Equal(t, checkCommand, tab.eval("window.copied ?? ''"))
	tab.assertNoBrowserErrors()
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
