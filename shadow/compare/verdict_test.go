package compare

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// TestResponses_Scenarios runs the data-driven scenarios in testdata.
// Each scenario lists the members' responses in up to three rounds of reads:
//
//	compare key=a [end=c] rev=7 [voters=A,B,C]
//	A@1 a=red/3,7,2,0      member A on connection 1 returns a record, written as
//	                       key=value/create,mod,version[,lease]
//	B@1 -                  member B does not have the key
//	C@1 future_revision    the read from member C fails with this status
//	reread                 starts the confirming round
//	latest                 starts the round at each member's own revision
//
// The members A to E have the IDs 1 to 5. Run "go test -update" to rewrite the
// expected output.
func TestResponses_Scenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			s := parseScenario(t, d)
			res := Responses(s.keyRange, s.firstRound, s.secondRound)
			for i, diff := range res.Differences {
				if skewed, ok := AsRevisionSkew(diff, s.firstRound, s.latestRound); ok {
					res.Differences[i] = skewed
				}
			}
			return formatResult(res, s.voterIDs)
		})
	})
}

// A verdictScenario is the parsed input of one test case in testdata.
type verdictScenario struct {
	keyRange                Range
	firstRound, secondRound []Response
	// latestRound holds the responses at each member's own current revision.
	latestRound []Response
	voterIDs    []quorum.MemberID
}

func parseScenario(t *testing.T, d *datadriven.TestData) verdictScenario {
	var s verdictScenario
	var key, end string
	d.ScanArgs(t, "key", &key)
	d.MaybeScanArgs(t, "end", &end)
	d.MaybeScanArgs(t, "rev", &s.keyRange.Revision)
	s.keyRange.Key = []byte(key)
	s.keyRange.End = []byte(end)

	voters := "A,B,C"
	d.MaybeScanArgs(t, "voters", &voters)
	for group := range strings.SplitSeq(voters, "|") {
		for name := range strings.SplitSeq(group, ",") {
			s.voterIDs = append(s.voterIDs, quorum.MemberID(name[0]-'A'+1))
		}
	}

	round := &s.firstRound
	for line := range strings.Lines(d.Input) {
		words := strings.Fields(line)
		switch {
		case len(words) == 0:
		case words[0] == "reread":
			round = &s.secondRound
			s.secondRound = []Response{}
		case words[0] == "latest":
			round = &s.latestRound
		default:
			*round = append(*round, parseResponse(t, words))
		}
	}
	return s
}

// conns provides the numbered connections of the scenarios. Number 0 is none.
var conns = []*cluster.Conn{nil, {}, {}, {}, {}}

// parseMemberAndConn parses a word such as "A@1".
func parseMemberAndConn(t *testing.T, word string) (memberID quorum.MemberID, conn *cluster.Conn) {
	name, number, ok := strings.Cut(word, "@")
	i, err := strconv.ParseUint(number, 10, 64)
	require.True(t, ok, "got %q, want MEMBER@CONNECTION", word)
	require.NoError(t, err, "the connection in %q", word)
	require.Len(t, name, 1, "the member in %q", word)
	return quorum.MemberID(name[0] - 'A' + 1), conns[i]
}

func parseResponse(t *testing.T, words []string) Response {
	var resp Response
	resp.MemberID, resp.Conn = parseMemberAndConn(t, words[0])
	if i := slices.Index(reasonByStatus[:], Reason(words[1])); i > 0 {
		resp.Status = ReadStatus(i)
		return resp
	}
	resp.Status = OK
	resp.KVs = parseKVs(t, words[1:])
	return resp
}

func parseKVs(t *testing.T, words []string) []KV {
	var kvs []KV
	for _, word := range words {
		if word == "-" {
			continue
		}
		key, rest, _ := strings.Cut(word, "=")
		value, numbers, ok := strings.Cut(rest, "/")
		if !ok {
			t.Fatalf("got %q, want key=value/create,mod,version,lease", word)
		}
		kv := KV{Key: []byte(key), Value: []byte(value)}
		fields := []*int64{&kv.CreateRevision, &kv.ModRevision, &kv.Version, &kv.Lease}
		for i, number := range strings.Split(numbers, ",") {
			*fields[i], _ = strconv.ParseInt(number, 10, 64)
		}
		kvs = append(kvs, kv)
	}
	return kvs
}

// formatResult returns the verdict and, for each divergent key, the groups of
// members and the minority.
func formatResult(res Result, voterIDs []quorum.MemberID) string {
	var b strings.Builder
	b.WriteString(res.Verdict.String())
	if res.Reason != "" {
		fmt.Fprintf(&b, " (%s)", res.Reason)
	}
	b.WriteByte('\n')
	for _, d := range res.Differences {
		fmt.Fprintf(&b, "%s: %s\n", d.Key, d.Fields)
		for _, g := range d.Groups {
			fmt.Fprintf(&b, "  %s: %s\n", formatMemberIDs(g.Members), formatKV(g.KV))
		}
		if minority := divergence.Attribute(d, voterIDs); len(minority) > 0 {
			fmt.Fprintf(&b, "  minority: %s\n", formatMemberIDs(minority))
		} else {
			b.WriteString("  no majority\n")
		}
	}
	return b.String()
}

func formatKV(kv *KV) string {
	if kv == nil {
		return "missing"
	}
	return fmt.Sprintf("%s create=%d mod=%d version=%d lease=%d",
		kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// formatMemberIDs returns one letter for each member ID, such as "AB".
func formatMemberIDs(ids []quorum.MemberID) string {
	var b strings.Builder
	for _, id := range ids {
		b.WriteByte(byte('A' + id - 1))
	}
	return b.String()
}
