package guarantee

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/shadow/feed"
)

// parseEvents converts a list such as "5+a 6-b" to a put of the key a at
// revision 5 and a deletion of b at revision 6.
func parseEvents(list string) (events []*mvccpb.Event) {
	for field := range strings.FieldsSeq(list) {
		i := strings.IndexAny(field, "+-")
		revision, _ := strconv.ParseInt(field[:i], 10, 64)
		event := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(field[i+1:]), ModRevision: revision}}
		if field[i] == '-' {
			event.Type = mvccpb.Event_DELETE
		}
		events = append(events, event)
	}
	return events
}

// formatEntries is the inverse of parseEvents.
func formatEntries(entries ...referenceWatchEvent) string {
	var fields []string
	for _, e := range entries {
		sign := "+"
		if e.isDelete {
			sign = "-"
		}
		fields = append(fields, fmt.Sprint(e.revision, sign, e.key))
	}
	return strings.Join(fields, " ")
}

func TestReferenceEventRing_Add(t *testing.T) {
	const maxBytes = 3 * (ringEntryOverhead + 1)
	for _, tc := range []struct{ name, events, want string }{
		{"keeps gaps", "2+a 5-b", "2+a 5-b"},
		{"ignores repeated revisions", "2+a 3+b 2+a 3+c 4+d", "2+a 3+b 4+d"},
		{"keeps the last event of a key", "2-a 2+a", "2+a"},
		{"evicts whole revisions", "2+a 2+b 3+c 4+d", "3+c 4+d"},
		{"counts the bytes of keys", "2+a 3+b 4+long", "3+b 4+long"},
		{"drops a revision that does not fit", "2+a 3+a 3+b 3+c 3+d", ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			ring := referenceEventRing{maxBytes: maxBytes}
			addEvents(&ring, parseEvents(tc.events))
			if got := formatEntries(ring.between(0, 100)...); got != tc.want || ring.numBytes > maxBytes {
				t.Errorf("the ring holds %q in %d bytes, want %q in at most %d", got, ring.numBytes, tc.want, maxBytes)
			}
		})
	}
}

func addEvents(ring *referenceEventRing, events []*mvccpb.Event) {
	for _, change := range changesOf(events) {
		ring.add(change)
	}
}

// changesOf groups each run of events with the same revision.
func changesOf(events []*mvccpb.Event) (changes []feed.Change) {
	for len(events) > 0 {
		n := 1
		for n < len(events) && events[n].GetKv().GetModRevision() == events[0].GetKv().GetModRevision() {
			n++
		}
		changes, events = append(changes, events[:n]), events[n:]
	}
	return changes
}
