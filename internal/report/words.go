package report

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
)

// Plural formats n followed by noun, and appends "s" to the noun unless n is 1.
// Examples are "1 key" and "1,000 keys".
func Plural(n int64, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return FormatCount(n) + " " + noun + "s"
}

// FormatCount formats n, which must not be negative, with commas as thousands
// separators.
func FormatCount(n int64) string {
	s := strconv.FormatInt(n, 10)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

// JoinWords joins words as in a sentence: "a", "a and b", or "a, b and c".
func JoinWords(words []string) string {
	if len(words) < 2 {
		return strings.Join(words, "")
	}
	last := len(words) - 1
	return strings.Join(words[:last], ", ") + " and " + words[last]
}

// MoveLeaderAdvice returns the lines that advise the operator to take the leadership
// from a divergent member. It returns nil if the leader is not divergent, or if it is
// in doubt that the other members are correct.
func (r *Report) MoveLeaderAdvice() []string {
	find := func(role RaftRole, status MemberStatus) int {
		return slices.IndexFunc(r.Members, func(m Member) bool { return m.Role == role && m.Status == status })
	}
	from, to := max(find(RoleLeader, MemberDivergent), find(RoleLeader, MemberDamaged)), find(RoleFollower, MemberOK)
	if to < 0 {
		to = find(RoleFollower, MemberUnverified)
	}
	if from < 0 || to < 0 || r.MoveClientsAdvice() == nil || r.IsMajorityInDoubt() {
		return nil
	}
	leader, successor := r.Members[from], r.Members[to]
	return []string{fmt.Sprintf("%s is the leader, and can copy its data to the others. First make %s the leader "+
		`with "etcdctl --endpoints=%s move-leader %s".`,
		leader.DisplayName(), successor.DisplayName(), escape.ShellWord(leader.Endpoint), successor.ID)}
}

// MoveClientsAdvice returns the lines that advise the operator to move clients off
// the divergent members. It returns nil unless the other members form a majority
// that the clients can use instead.
func (r *Report) MoveClientsAdvice() []string {
	var divergent []string
	var numVoters, numRemainingVoters int
	for _, m := range r.Members {
		switch {
		case m.Status == MemberConflicting:
			return nil
		case m.IsFaulty() && m.Endpoint != "":
			divergent = append(divergent, m.DisplayName()+" ("+m.Endpoint+")")
		case m.IsFaulty():
			divergent = append(divergent, m.DisplayName())
		case m.Role != RoleLearner:
			numRemainingVoters++
		}
		if m.Role != RoleLearner {
			numVoters++
		}
	}
	if len(divergent) == 0 || 2*numRemainingVoters <= numVoters {
		return nil
	}

	return []string{"Move clients off " + JoinWords(divergent) + " now, unless a Parallax proxy has done so. " +
		"Writes that only a divergent member accepts are lost when it is replaced."}
}

// DescribeKeyMetadata describes a stored key, such as "8 bytes, hash 4e21a070,
// version 1, created at revision 5, modified at revision 5". record is nil if
// the key does not exist.
func DescribeKeyMetadata(record *KeyMetadata) string {
	if record == nil {
		return "key does not exist"
	}
	const hashDigits = 8
	text := Plural(int64(record.ValueSizeBytes), "byte")
	if record.ValueHash != "" {
		text += fmt.Sprintf(", hash %.*s", hashDigits, record.ValueHash)
	}
	text += fmt.Sprintf(", version %d, created at revision %d, modified at revision %d",
		record.Version, record.CreateRevision, record.ModRevision)
	if record.Lease != "" {
		text += ", lease " + record.Lease
	}
	return text
}
