package claim

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// A Receiver gets what an [Extractor] finds in the responses.
type Receiver interface {
	OnClaim(Claim)
	// OnRecord is called for every record, whatever becomes of its claim, unless the request asks only for keys.
	OnRecord(Record)
}

// An Extractor derives the claims of one call from its responses, as their parts arrive. It is not safe
// for concurrent use.
type Extractor struct {
	request proto.Message
	out     Receiver
	// list is nil unless the request is a RangeRequest.
	list *listSplitter
	// watchRevision is the revision in the latest header of a watch, which precedes the events.
	watchRevision int64

	changes        []Claim
	changedNothing bool
}

// NewExtractor returns an Extractor that passes to out the claims of the responses to request, which is
// nil for a watch. minRevision is a lower bound on the member's revision at the start of the call, and may
// be zero.
func NewExtractor(request proto.Message, minRevision int64, out Receiver) *Extractor {
	x := &Extractor{request: request, out: out}
	if request, ok := request.(*pb.RangeRequest); ok {
		x.list = newListSplitter(request, minRevision, out)
	}
	return x
}

// AddPart emits the claims in the next part of a response, whose type must match the request's.
func (x *Extractor) AddPart(part proto.Message) {
	switch resp := part.(type) {
	case *pb.RangeResponse:
		x.list.add(resp)
	case *pb.PutResponse:
		x.addPut(x.request.(*pb.PutRequest), resp, resp.GetHeader().GetRevision())
	case *pb.DeleteRangeResponse:
		x.changedNothing = resp.GetDeleted() == 0
		before := revisionBefore(resp.GetHeader(), resp.GetDeleted() > 0)
		x.addDeletion(x.request.(*pb.DeleteRangeRequest), resp, before)
	case *pb.TxnResponse:
		numChanges := countChanges(resp.GetResponses()...)
		x.changedNothing = numChanges == 0
		progress := txnProgress{before: revisionBefore(resp.GetHeader(), numChanges > 0), numChanges: numChanges}
		x.addTxn(x.request.(*pb.TxnRequest), resp, &progress)
	case *pb.WatchResponse:
		if header := resp.GetHeader(); header != nil {
			x.watchRevision = header.GetRevision()
		}
		x.addEvents(resp.GetEvents())
	}
}

// EndResponse emits the remaining claims of a response, all of whose parts have been added.
func (x *Extractor) EndResponse() {
	if x.list != nil {
		x.list.endMessage()
	}
}

// revisionBefore returns the store's revision just before the request was applied.
func revisionBefore(header *pb.ResponseHeader, isChange bool) int64 {
	if isChange {
		return header.GetRevision() - 1
	}
	return header.GetRevision()
}

func (x *Extractor) addEvents(events []*mvccpb.Event) {
	for _, event := range events {
		kv := event.GetKv()

		// A replayed event comes from the database, where its mod revision may be corrupt. No peer
		// would ever reach such a revision, so use at most the revision in the response's header.
		revision := kv.GetModRevision()
		if x.watchRevision > 0 {
			revision = min(revision, x.watchRevision)
		}

		if event.GetType() == mvccpb.PUT {
			x.addRecord(kv.GetKey(), revision, kv)
		} else {
			x.out.OnClaim(OfEvent(event, revision))
		}
		x.addPrevious(kv.GetKey(), revision, event.GetPrevKv())
	}
}

// OfEvent returns the claim that the key of event is in the event's state at the given revision.
func OfEvent(event *mvccpb.Event, revision int64) Claim {
	// For a delete event, the empty content claims that the key is absent.
	c := Claim{Key: event.GetKv().GetKey(), Revision: revision}
	if event.GetType() == mvccpb.PUT {
		c.Content = ContentOf(false, event.GetKv())
	}
	return c
}

func (x *Extractor) addPut(req *pb.PutRequest, resp *pb.PutResponse, revision int64) {
	x.addChange(Claim{Kind: Put, Key: req.GetKey(), Revision: revision})
	x.addPrevious(req.GetKey(), revision, resp.GetPrevKv())
}

// addPrevious emits a claim for the prev_kv, if any, of a change made at the given revision.
func (x *Extractor) addPrevious(key []byte, revision int64, previous *mvccpb.KeyValue) {
	if previous != nil {
		x.addRecord(key, revision-1, previous)
	}
}

// addRecord claims that key has the record kv at the given revision.
func (x *Extractor) addRecord(key []byte, revision int64, kv *mvccpb.KeyValue) {
	content := contentOfRecord(kv, false)
	modRevision := kv.GetModRevision()
	x.out.OnRecord(Record{
		Key: key, ModRevision: modRevision, ReadAt: max(revision, modRevision), IsInOrder: true, Content: content,
	})
	x.out.OnClaim(Claim{Key: key, Revision: revision, Content: content})
}

// addDeletion claims that the range held exactly the returned prev_kvs, or that it was empty if
// nothing was deleted.
func (x *Extractor) addDeletion(req *pb.DeleteRangeRequest, resp *pb.DeleteRangeResponse, before int64) {
	if resp.GetDeleted() > 0 {
		x.addChange(Claim{Kind: Deletion, Key: req.GetKey(), End: req.GetRangeEnd(), Revision: before + 1})
	}
	if resp.GetDeleted() == 0 || len(resp.GetPrevKvs()) > 0 {
		x.addRange(&pb.RangeRequest{Key: req.GetKey(), RangeEnd: req.GetRangeEnd(), Revision: before},
			&pb.RangeResponse{Kvs: resp.GetPrevKvs()}, before)
	}
}

// addRange adds a complete read at revision, which is zero between two writes of a transaction.
func (x *Extractor) addRange(req *pb.RangeRequest, resp *pb.RangeResponse, revision int64) {
	l := newListSplitter(req, revision, x.out)
	l.isBetweenWrites = revision == 0
	l.add(resp)
	l.finish()
}

// A txnProgress tracks how many of a transaction's writes precede the current operation.
type txnProgress struct {
	before              int64 // the store's revision before the transaction
	numMade, numChanges int
}

// readRevision returns the revision that the next read observes. It returns zero between two
// writes, because the intermediate state has no revision.
func (p *txnProgress) readRevision() int64 {
	switch p.numMade {
	case 0:
		return p.before
	case p.numChanges:
		return p.before + 1
	}
	return 0
}

func (x *Extractor) addTxn(req *pb.TxnRequest, resp *pb.TxnResponse, progress *txnProgress) {
	ops := req.GetFailure()
	if resp.GetSucceeded() {
		ops = req.GetSuccess()
	}

	// etcd returns one result per operation in the branch it took.
	results := resp.GetResponses()
	for i := range min(len(ops), len(results)) {
		switch op, result := ops[i], results[i]; {
		case op.GetRequestRange() != nil:
			x.addRange(op.GetRequestRange(), result.GetResponseRange(), progress.readRevision())
		case op.GetRequestDeleteRange() != nil:
			// etcd rejects a transaction that puts and deletes the same key, so the deleted records
			// date from before the transaction. If two deletions overlap, the second claim can be
			// wrong, which at worst leaves the response unprotected.
			x.addDeletion(op.GetRequestDeleteRange(), result.GetResponseDeleteRange(), progress.before)
			progress.numMade += countChanges(result)
		case op.GetRequestTxn() != nil:
			x.addTxn(op.GetRequestTxn(), result.GetResponseTxn(), progress)
		default:
			x.addPut(op.GetRequestPut(), result.GetResponsePut(), progress.before+1)
			progress.numMade++
		}
	}

	// If the transaction wrote anything, its comparisons need no claims. Had the member evaluated
	// them differently from its peers, it would have taken the other branch, and the comparator
	// would catch the mismatched change.
	if progress.numChanges > 0 {
		return
	}

	for i, compared := range req.GetCompare() {
		if returnsComparedRecords(ops, compared) {
			continue // already claimed by the loop above
		}
		if i > 0 && isSameRange(compared, req.GetCompare()[0]) {
			continue // npm's etcd3 compares a key twice if its STM both reads and writes that key
		}

		// etcd stops at the first failing comparison without reporting which one failed, so the
		// member may never have read this range. If it holds a corrupt record, our read could crash
		// the member.
		if i > 0 && !resp.GetSucceeded() {
			x.out.OnClaim(Claim{Kind: Unverifiable})
			continue
		}
		x.out.OnClaim(Claim{
			Kind: Equality, Key: compared.GetKey(), End: compared.GetRangeEnd(), Revision: progress.before,
		})
	}
}

func isSameRange(a, b *pb.Compare) bool {
	return bytes.Equal(a.GetKey(), b.GetKey()) && bytes.Equal(a.GetRangeEnd(), b.GetRangeEnd())
}

// returnsComparedRecords reports whether ops includes a plain read of the compared range, as the
// failure branch of a compare-and-swap typically does.
func returnsComparedRecords(ops []*pb.RequestOp, compared *pb.Compare) bool {
	plainRead := &pb.RangeRequest{Key: compared.GetKey(), RangeEnd: compared.GetRangeEnd()}
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool { return proto.Equal(op.GetRequestRange(), plainRead) })
}

// countChanges counts the operations that modified at least one key.
func countChanges(results ...*pb.ResponseOp) (count int) {
	for _, result := range results {
		if result.GetResponsePut() != nil || result.GetResponseDeleteRange().GetDeleted() > 0 {
			count++
		}
		count += countChanges(result.GetResponseTxn().GetResponses()...)
	}
	return count
}
