package database_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestCompareMemberLists(t *testing.T) {
	// The database of member 1 lists the members 1, 2 and 3, and the cases concern 3. In
	// served, responding and removed, each digit is a member.
	const two, three = `{"voters":[1,2]}`, `{"voters":[1,2,3]}`
	const withLearner, learner = `{"voters":[1,2],"learners":[3]}`, `{"isLearner":true}`
	const sameURL = `{"peerURLs":["http://2"]}`
	for name, test := range map[string]struct {
		version, served, responding, removed, confState, entry string
		want                                                   database.ListFaultKind
	}{
		"healthy":                       {"3.6.4", "123", "123", "", three, "{}", 0},
		"dead":                          {"3.6.4", "123", "12", "", three, "{}", 0},
		"dead on 3.4":                   {"3.4.13", "123", "12", "", "{}", "{}", 0},
		"restored to a larger size":     {"3.6.4", "123", "123", "", two, "{}", 0},
		"dead after such a restore":     {"3.6.4", "123", "12", "", `{"voters":[1]}`, "{}", database.Unconfirmed},
		"dead after a smaller restore":  {"3.6.4", "123", "12", "", `{"voters":[1,2,3,4]}`, "{}", database.Unconfirmed},
		"silent, no configuration":      {"3.6.4", "123", "12", "", "{}", "{}", database.Unconfirmed},
		"the same on 3.5.0":             {"3.5.0", "123", "12", "", "{}", "{}", database.Unconfirmed},
		"not configured":                {"3.6.4", "123", "12", "", two, "{}", database.PossiblyStale},
		"not configured, in a v2 store": {"3.5.32", "123", "12", "", two, "{}", database.PossiblyStale},
		"not configured since removal":  {"3.6.4", "123", "12", "4", two, "{}", database.Stale},
		"not served":                    {"3.5.21", "12", "12", "", "{}", "{}", database.Stale},
		"not served, but responds":      {"3.5.21", "12", "123", "", "{}", "{}", 0},
		"at the address of another":     {"3.6.4", "123", "12", "", "{}", sameURL, database.Stale},
		"dead, with a stale twin":       {"3.5.21", "13", "1", "", "{}", sameURL, 0},
		"twins in a file":               {"", "", "", "", "{}", sameURL, database.Duplicate},
		"learner":                       {"", "", "", "", withLearner, learner, 0},
		"recorded as a voter":           {"", "", "", "", withLearner, "{}", database.WithoutVote},
		"served as a voter":             {"3.5.21", "123", "123", "", withLearner, learner, database.WithoutVote},
		"recorded as a learner":         {"3.5.16", "123", "123", "", three, learner, database.RecordedAsLearner},
	} {
		encoded, err := etcdtest.EncodeSnapshot(etcdtest.Database{
			MemberIDs:        []string{"1"},
			RemovedMemberIDs: strings.Split(test.removed, ""),
			ExtraEntries: map[string]map[string]string{
				"meta":    {"confState": test.confState},
				"members": {"2": sameURL, "3": test.entry},
			},
		})
		require.NoError(t, err)
		lists := make([]database.MemberLists, max(1, len(test.responding)))
		for i, digit := range test.responding {
			header := &pb.ResponseHeader{MemberId: uint64(digit - '0')}
			lists[i].Status = &pb.StatusResponse{Header: header, Version: test.version}
		}
		for _, digit := range test.served {
			lists[0].Served = append(lists[0].Served, &pb.Member{ID: uint64(digit - '0')})
		}
		lists[0].DB, err = database.Read(bytes.NewReader(encoded), database.NewPool(database.DefaultMemoryLimit))
		require.NoError(t, err)

		var got database.ListFaultKind
		for _, fault := range database.CompareMemberLists(lists) {
			if fault.ID == 3 {
				got = fault.Kind
			} else if strings.Contains(test.responding, fmt.Sprint(fault.ID)) {
				t.Errorf("%s: a healthy member has the fault %+v", name, fault)
			}
		}
		if got != test.want {
			t.Errorf("%s: got the kind %d, want %d", name, got, test.want)
		}
	}
}
