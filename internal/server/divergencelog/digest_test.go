package divergencelog

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// keyFinding returns a finding on a key that the majority has written at revision, and member has not.
func keyFinding(member, key string, revision int64) Event {
	return Event{
		Type: Divergence, Kind: divergence.MissingKey, Key: key, WriteRevision: revision, Divergent: []string{member},
		Groups: []Group{{Members: []string{"m4", "m5"}, ModRevision: revision}, {Members: []string{member}}},
	}
}

var offsetOfM1 = Event{Type: Divergence, Kind: divergence.RevisionOffset, Divergent: []string{"m1"}, Summary: "offset"}

// addLaterKeys adds n keys of m1, which were written from revision 100 on.
func addLaterKeys(d *Digest, n int) {
	for i := range n {
		d.Add(keyFinding("m1", fmt.Sprint("/later/", i), int64(100+i)))
	}
}

// describe returns the key of each event, or else the first words of its summary.
func describe(events []Event) (lines []string) {
	for _, e := range events {
		summary, _, _ := strings.Cut(e.Summary, " so far")
		lines = append(lines, e.Key+summary)
	}
	return lines
}

func TestDigest_LeadsWithCause(t *testing.T) {
	var d Digest
	d.Add(Event{Type: Opened, Summary: "opened"})
	addLaterKeys(&d, 100)
	d.Add(Event{Type: Drained, Summary: "drained"})
	d.Add(offsetOfM1)
	next := keyFinding("m1", "/next", 45) // m1 has given the skipped revision to this key
	next.Groups[0].ModRevision = 41
	d.Add(next)
	d.Add(keyFinding("m1", "/skipped", 45))
	d.Add(Event{Type: Resolved, Summary: "resolved"})

	want := []string{"opened", "/skipped", "/next"}
	for i := range minKeysShown - 2 {
		want = append(want, fmt.Sprint("/later/", i))
	}
	want = append(want, "offset", fmt.Sprint(102-minKeysShown, " later differences on m1"), "drained", "resolved")
	assert.Equal(t, want, describe(d.Flush(time.Now(), true)))
}

func TestDigest_ShowsKeysThatAreNoConsequences(t *testing.T) {
	for name, test := range map[string]struct {
		before   []Event
		member   string
		revision func(i int64) int64
	}{
		"revisions are not shifted": {nil, "m1", func(i int64) int64 { return 10 + i }},
		"another member":            {[]Event{offsetOfM1}, "m2", func(i int64) int64 { return 10 + i }},
		"another incident":          {[]Event{offsetOfM1, {Type: Opened}}, "m1", func(i int64) int64 { return 10 + i }},
		"one skipped transaction":   {[]Event{offsetOfM1}, "m1", func(int64) int64 { return 10 }},
		"log of an older instance":  {[]Event{offsetOfM1}, "m1", func(int64) int64 { return 0 }},
	} {
		var d Digest
		for _, e := range test.before {
			d.Add(e)
		}
		for i := range int64(100) {
			d.Add(keyFinding(test.member, "/key", test.revision(i)))
		}
		assert.Len(t, d.Flush(time.Now(), true), len(test.before)+100, name)
	}
}

func TestDigest_DelaysOnlyTheCountWhileFollowing(t *testing.T) {
	var d Digest
	now := time.Now()
	d.Add(offsetOfM1)
	addLaterKeys(&d, minKeysShown+2)
	require.Contains(t, describe(d.Flush(now, false)), "2 later differences on m1")

	d.Add(keyFinding("m1", "/latest", 900))
	d.Add(keyFinding("m1", "/skipped", 45))
	d.Add(Event{Type: Drained, Summary: "drained"})
	assert.Equal(t, []string{"/skipped", "drained"}, describe(d.Flush(now, false)))
	assert.Equal(t, []string{"3 later differences on m1"}, describe(d.Flush(now.Add(countInterval), false)))
	assert.Empty(t, d.Flush(now.Add(time.Hour), true))
}
