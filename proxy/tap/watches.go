package tap

// This file remembers the watches of each stream, which a watch reset depends on.

import (
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// An Observer is told what the inspectors have found out about reads and watches. Its methods are like
// those of an [inspect.Observer].
type Observer interface {
	WantsReads() bool
	OnRead(inspect.Read)
	OnWatch(streamID uint32, w inspect.Watch)
}

// WantsReads implements [inspect.Observer].
func (s *stream) WantsReads() bool {
	return s.tap.cfg.Observer != nil && s.tap.cfg.Observer.WantsReads()
}

// OnRead implements [inspect.Observer].
func (s *stream) OnRead(read inspect.Read) { s.tap.cfg.Observer.OnRead(read) }

// maxDescribedStreams limits the memory for the keys of watches. On a connection with more open streams,
// anyWatch stands for each new watch.
const maxDescribedStreams = 1 << 10

var anyWatch = &inspect.Watch{Keys: keyspan.All(), StartRevision: 1, IsKubernetes: true}

// OnWatch implements [inspect.Observer].
func (s *stream) OnWatch(w inspect.Watch) {
	switch {
	case len(s.tap.streams) > maxDescribedStreams:
		s.watches = anyWatch
	case s.watches == nil:
		s.watches = &w
	default:
		s.watches = new(s.watches.Merge(w))
	}
	if observer := s.tap.cfg.Observer; observer != nil {
		observer.OnWatch(s.id, w)
	}
}
