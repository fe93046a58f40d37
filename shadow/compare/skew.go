package compare

import (
	"slices"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// AsRevisionSkew reports whether d is caused only by skewed revision numbers, and if so returns the
// finding that should replace d. Otherwise it returns d and false. For example, if m1 stored a new
// key at revision 7 and m2 stored it at revision 8, a read at revision 7 suggests that m2 has lost
// the key, although only its revisions differ.
//
// first holds the responses from which d was derived. latest holds responses from the same members,
// each read at its own current revision. d counts as revision skew if, in latest and on the same
// connections, the same groups of members differ only in the key's create and mod revisions.
func AsRevisionSkew(d divergence.Finding, first, latest []Response) (divergence.Finding, bool) {
	if d.DiffersOnlyInRevisions() {
		return d, true
	}

	var responses []Response
	for _, g := range d.Groups {
		for _, id := range g.Members {
			// Every member of d has a response in first.
			original, _ := findResponse(first, id)
			resp, found := findResponse(latest, id)
			if !found || resp.Status != OK || resp.Conn != original.Conn {
				return d, false
			}
			responses = append(responses, resp)
		}
	}

	current, differs := groupByRecord(responses, d.Key)
	// The latest responses are unconfirmed. If they were allowed to change the
	// groups, a member could be reported as divergent without confirmation.
	hasSameGroups := slices.EqualFunc(d.Groups, current.Groups, func(a, b divergence.Group) bool {
		return slices.Equal(a.Members, b.Members)
	})
	if !differs || !current.DiffersOnlyInRevisions() || !hasSameGroups {
		return d, false
	}
	return current, true
}
