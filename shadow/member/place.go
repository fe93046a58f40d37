package member

import "github.com/etcd-parallax/parallax/shadow/quorum"

// Place is the revision at which a member was after one log entry, over one connection.
type Place struct {
	Epoch    uint64
	Revision int64
}

// Places of members, by id, after the same log entry. Members whose revisions run apart are compared at these: what
// each held there is what one and the same entries made of it.
type Places map[uint64]Place

// Newest revision of these: what differs there differed no later.
func (p Places) Newest() (revision int64) {
	for _, at := range p {
		revision = max(revision, at.Revision)
	}
	return revision
}

// Together are most of the members, if these have come as far since, over the same connections, as each other. Of the
// rest, one may refuse what clients write; or it was given the database of another member meanwhile, and then its place
// tells nothing of what it holds now.
func (p Places) Together(later Places) []uint64 {
	by := map[int64][]uint64{} // so many revisions
	for id, at := range p {
		if now, found := later[id]; found && now.Epoch == at.Epoch {
			by[now.Revision-at.Revision] = append(by[now.Revision-at.Revision], id)
		}
	}
	for _, ids := range by {
		if quorum.Is(len(ids), len(p)) {
			return ids
		}
	}
	return nil
}

// Apart tells whether a member is known to be at another revision than a quorum of these.
func (p Places) Apart(id uint64) bool {
	alike := 0
	for _, at := range p {
		if at.Revision == p[id].Revision {
			alike++
		}
	}
	return p[id].Revision != 0 && !quorum.Is(alike, len(p))
}
