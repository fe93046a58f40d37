package monitor

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// conns provides distinct connections, which can only be compared.
var conns [3]cluster.Conn

// parseStatus parses "A1 10 21/20": member A on its first connection is at
// revision 10, commit index 21 and applied index 20. It also returns what follows.
func parseStatus(t *testing.T, text string) (s StatusSample, rest []string) {
	t.Helper()
	var name rune
	var conn int
	_, err := fmt.Sscanf(text, "%c%d %d %d/%d", &name, &conn, &s.Revision, &s.RaftIndex, &s.AppliedIndex)
	require.NoError(t, err, "parsing %q", text)
	s.MemberID, s.Conn = quorum.MemberID(name-'A'+1), &conns[conn]
	return s, strings.Fields(text)[3:]
}

func TestEvidence_RevisionGaps(t *testing.T) {
	const a = "A1 10 20/20, A1 11 21/21, "
	for _, tt := range []struct {
		name, responses string
		wantGap         int64
	}{
		{"skipped entry", a + "B1 10 21/21, B1 10 21/21", 1},
		{"skipped entry and lag", a + "A1 50 100/100, B1 10 100/21, B1 10 100/21", 1},
		{"extrapolated bound", "A1 10 20/20, A1 20 30/30, B1 13 25/25, B1 13 25/25", 2},
		{"lag", "A1 10 20/20, A1 20 30/30, B1 15 25/25, B1 15 25/25", 0},
		{"applied index is read after the revision", a + "B1 10 20/20, B1 10 21/21", 0},
		{"untrusted commit index", "A1 12 18/18, A1 12 18/18, B1 10 18/18, B1 10 18/18", 0},
		{"trust ends with the connection", a + "A2 12 21/21, A2 12 21/21, B1 11 21/21, B1 11 21/21", 0},
		{"restore with a lower revision", a + "B1 10 21/21, B1 10 21/21, A1 10 21/21", 0},
		{"restore with a lower commit index", a + "B1 10 21/21, B1 10 21/21, A1 11 20/21", 0},
		{"restore with a lower applied index", a + "B1 10 21/21, B1 10 21/21, A1 11 21/20", 0},
		{"more revisions than entries", a + "A1 90 22/22, B1 12 22/22, B1 12 22/22", 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRecorder()
			for text := range strings.SplitSeq(tt.responses, ", ") {
				s, _ := parseStatus(t, text)
				r.observe(s)
			}
			var got int64
			for _, gap := range r.gaps {
				got += gap.RevisionGap
			}
			if got != tt.wantGap {
				t.Errorf("gap = %d, want %d", got, tt.wantGap)
			}
			for id, l := range r.ledgers {
				gaps := maps.Clone(r.gaps)
				if confirmGaps(gaps, []*ledger{l}); len(gaps) > 0 {
					t.Errorf("member %d confirmed a gap alone", id)
				}
			}
		})
	}
}

func TestEvidence_Lists(t *testing.T) {
	for _, tt := range []struct {
		name string
		rule divergence.Rule
		// a and b are the first reads of two members. Each has the applied index before
		// the read, and ends with the item if the member lists it.
		a, b string
		// entries and writes are added before each further pass.
		entries  uint64
		writes   int64
		wantPass int // the pass that reports the item, or 0
	}{
		{"lost lease", divergence.RuleLease, "A1 10 20/20 lease", "B1 10 20/20", 0, 0, 4},
		{"lost lease and writes", divergence.RuleLease, "A1 13 23/20 lease", "B1 17 27/24", 8, 8, 7},
		{"lease granted again", divergence.RuleLease, "A1 10 20/20 lease", "B1 11 21/21", 2, 1, 0},
		{"granted again with a revision gap", divergence.RuleLease, "A1 90 20/20 lease", "B1 11 21/21", 2, 1, 0},
		{"grant not applied yet", divergence.RuleLease, "A1 10 20/20 lease", "B1 10 20/19", 0, 0, 0},
		{"revocation not applied yet", divergence.RuleLease, "A1 10 20/20 lease", "B1 10 21/21", 0, 0, 0},
		{"zombie member", divergence.RuleMembership, "A1 10 20/20 voter url", "B1 10 21/21", 9, 0, 4},
		{"lost promotion", divergence.RuleMembership, "A1 10 20/20 voter url", "B1 10 21/21 learner url", 9, 0, 3},
		{"backlog", divergence.RuleMembership, "A1 10 90/90 voter url", "B1 10 90/20", 1, 0, 0},
		{"lost peer URL", divergence.RuleMembership, "A1 10 20/20 voter new", "B1 11 21/21 voter old", 2, 2, 3},
		{"alternating peer URL", divergence.RuleMembership, "A1 10 20/20 voter new", "B1 10 21/21 voter old", 2, 0, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r, gotPass := newRecorder(), 0
			for pass := 0; pass < 20 && gotPass == 0; pass++ {
				for _, text := range []string{tt.a, tt.b} {
					s, item := parseStatus(t, text)
					s.Revision += int64(pass) * tt.writes
					s.RaftIndex += uint64(pass) * tt.entries
					s.AppliedIndex += uint64(pass) * tt.entries
					l := &listing{source: r.observe(s)}
					if len(item) > 0 {
						l.ids = []uint64{7}
					}
					if len(item) > 1 {
						l.members = []memberInfo{{ID: 7, IsLearner: item[0] == "learner", PeerURLs: item[1:]}}
					}
					r.lists[tt.rule].add(l)
					r.lists[tt.rule].place(l.source, s, s)
				}
				if len(r.listFindings(tt.rule)) > 0 {
					gotPass = pass + 1
				}
			}
			if gotPass != tt.wantPass {
				t.Errorf("reported in pass %d, want %d", gotPass, tt.wantPass)
			}
			if !r.lists[tt.rule].isInDoubt() {
				t.Error("lists that never agreed are not in doubt")
			}
			r.observe(StatusSample{MemberID: 2, Conn: new(cluster.Conn), Revision: 1})
			if r.lists[tt.rule].isInDoubt() {
				t.Error("a mismatch outlived its connection")
			}
		})
	}
}

// A lease that has differed since a member started must keep the lists in doubt, but leases that
// merely changed between two listings must not.
func TestEvidence_DoubtsOnlyLeasesThatDifferedFromTheStart(t *testing.T) {
	// "A2 lost" is a listing of member A with generation 2 of the changing leases, and with one
	// more lease, which has a higher ID. One generation is enough to fill the table of mismatches.
	extraLeases := map[string]uint64{"lost": 1 << 40, "brief": 1 << 41, "another": 1 << 42}
	for _, tt := range []struct {
		name, listings string
		wantDoubt      bool
	}{
		{"churn between rounds", "A0, B0, A0, B0, A1, B1 brief", false},
		{"short-lived leases", "A0, B0, A0, B0 brief, A1, B1 another", false},
		{"initial mismatch ends in a full table", "A0, B0 brief, B0 brief, A0, A1, B1 another", false},
		{"no room for the lost lease at first", "A0 lost, B1, A2 lost, B3, A4 lost, B4", true},
		{"lost lease outlasts a full table", "A0 lost, B0, A1 lost, B1, A2 lost, B2", true},
		{"lost lease is newer than the peer's last listing", "A0, A0, B0, A0 lost, B0", true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			lists := newEvidence().lists[divergence.RuleLease]
			sources := map[byte]*ledger{'A': {}, 'B': {}}
			for text := range strings.SplitSeq(tt.listings, ", ") {
				l := &listing{source: sources[text[0]]}
				for i := range uint64(maxMismatchesPerPair) {
					l.ids = append(l.ids, uint64(text[1]-'0')*maxMismatchesPerPair+i)
				}
				if _, name, ok := strings.Cut(text, " "); ok {
					l.ids = append(l.ids, extraLeases[name])
				}
				lists.add(l)
			}

			if got := lists.isInDoubt(); got != tt.wantDoubt {
				t.Errorf("isInDoubt() = %t, want %t", got, tt.wantDoubt)
			}
		})
	}
}
