package sampler

import (
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// keysPerList is the number of keys that are sampled from a list of records.
const keysPerList = 4

// Keys are picked from the first maxListedRecords records of a list or a watch response, and from about
// its first maxListedBytes. The rest need not be decoded for the sampler.
const (
	maxListedRecords = 384
	maxListedBytes   = 64 << 10
)

// A list is a random selection from the first records of a response. The zero value is empty.
type list struct {
	// picked[:min(numRecords, keysPerList)] holds the selection.
	picked            [keysPerList]record
	numRecords, bytes int
	// hasCount is set if the response says that its range holds a key, even if it does not return it.
	hasCount bool
}

// A record is a key-value pair without its value.
type record struct {
	key         []byte
	modRevision int64
	size        int
}

func (l *list) isFull() bool { return l.numRecords >= maxListedRecords || l.bytes >= maxListedBytes }

// add offers kv to the selection, by reservoir sampling.
func (l *list) add(kv *mvccpb.KeyValue) {
	if l.isFull() {
		return
	}
	i := l.numRecords
	if l.numRecords++; i >= keysPerList {
		i = rand.IntN(l.numRecords)
	}

	size := len(kv.GetKey()) + len(kv.GetValue())
	l.bytes += size
	if i < keysPerList {
		l.picked[i] = record{modRevision: kv.GetModRevision(), size: size}
		if len(kv.GetKey()) <= maxKeyBytes {
			l.picked[i].key = kv.GetKey()
		}
	}
}

func (l *list) addRange(part *pb.RangeResponse) {
	l.hasCount = l.hasCount || part.GetCount() > 0
	for _, kv := range part.GetKvs() {
		l.add(kv)
	}
}

func (l *list) records() []record { return l.picked[:min(l.numRecords, keysPerList)] }
