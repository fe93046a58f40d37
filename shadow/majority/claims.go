package majority

// This file reduces the messages of a call to claims. It does no I/O. A wrong claim can cost
// a read and the protection of a response, but withholds nothing.

import (
	"bytes"
	"hash/maphash"
	"iter"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// partBytes is the size of the records at which a list is cut.
	partBytes = 512 << 10
	// recordOverhead is added to the size of each key and value.
	recordOverhead = 32
	// A transaction is decoded before etcd has validated it. Each of its parts takes about
	// txnPartBytes in memory, however small it is on the wire.
	maxTxnParts  = 2048
	txnPartBytes = 128
)

// A claim is what a response asserts about one range of keys at one revision.
type claim struct {
	kind claimKind
	// key and end are as in a Range request.
	key, end []byte
	// requestEnd is the end that the client has requested. end can come from a corrupt key.
	requestEnd []byte
	// revision is zero if it is unknown. Such a claim cannot be confirmed, and causes no read.
	revision int64
	keysOnly bool
	content
}

type claimKind uint8

const (
	// claimRecords asserts that the range holds exactly the content.
	claimRecords claimKind = iota
	// claimCount asserts that the range holds content.count keys.
	claimCount
	// claimEquality means that the response depends on all records of the range, so that they
	// have to be the same on the member and its peers.
	claimEquality
)

// isSingleRecord reports whether c asserts what one key holds, which may be nothing.
func (c claim) isSingleRecord() bool {
	return c.kind == claimRecords && len(c.end) == 0 && !c.keysOnly
}

// A content stands for a sequence of records.
type content struct {
	count int64
	// digest is zero for no record, and the [recordDigest] for one.
	digest uint64
	// size is their approximate size in bytes.
	size int
}

func contentOf(keysOnly bool, kvs ...*mvccpb.KeyValue) (c content) {
	for _, kv := range kvs {
		c.add(kv, keysOnly)
	}
	return c
}

func (c *content) add(kv *mvccpb.KeyValue, keysOnly bool) {
	digest := recordDigest(kv, keysOnly)
	if c.count > 0 {
		digest = maphash.Comparable(digestSeed, [...]uint64{c.digest, digest})
	}
	c.digest = digest
	c.count++
	c.size += len(kv.GetKey()) + len(kv.GetValue()) + recordOverhead
}

func recordDigest(kv *mvccpb.KeyValue, keysOnly bool) uint64 {
	lease := kv.GetLease()
	if keysOnly {
		lease = 0 // etcd 3.7 omits it
	}
	return maphash.Comparable(digestSeed, [...]uint64{
		maphash.Bytes(digestSeed, kv.GetKey()), maphash.Bytes(digestSeed, kv.GetValue()),
		uint64(kv.GetCreateRevision()), uint64(kv.GetModRevision()), uint64(kv.GetVersion()), uint64(lease),
	})
}

// A decoder turns the messages of one call into claims. It buffers a transaction as a whole,
// but only one record of a list or a watch.
type decoder struct {
	method string
	emit   func(claim)
	// minRevision is a revision that the member had when the call began.
	minRevision int64

	// request is nil until it is complete, and for a watch.
	request proto.Message
	// partialRequest and partialResponse hold the bytes that cannot be decoded yet.
	partialRequest, partialResponse []byte
	// isUnwrapped is set once the envelope of the current RangeStream message has been removed.
	isUnwrapped bool
	list        *list
	// requestSize is the size of what request keeps.
	requestSize int
}

// showsRecords reports whether a decoder handles the responses of a method.
func showsRecords(method string) bool {
	return method == pb.Watch_Watch_FullMethodName || newRequest(method) != nil
}

func newRequest(method string) proto.Message {
	switch method {
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName:
		return new(pb.RangeRequest)
	case pb.KV_Put_FullMethodName:
		return new(pb.PutRequest)
	case pb.KV_DeleteRange_FullMethodName:
		return new(pb.DeleteRangeRequest)
	case pb.KV_Txn_FullMethodName:
		return new(pb.TxnRequest)
	}
	return nil
}

// size returns the number of bytes that d holds.
func (d *decoder) size() int { return len(d.partialRequest) + d.requestSize + len(d.partialResponse) }

// addRequest decodes the next part of the request, and reports whether it is valid so far.
func (d *decoder) addRequest(data []byte, isLast bool) bool {
	if d.request != nil || d.method == pb.Watch_Watch_FullMethodName {
		return true
	}
	if len(d.partialRequest) > 0 || !isLast {
		d.partialRequest = append(d.partialRequest, data...)
		data = d.partialRequest
	}
	if !isLast {
		return true
	}
	d.partialRequest = nil
	d.request = newRequest(d.method)
	numParts := 0
	if d.method == pb.KV_Txn_FullMethodName {
		numParts = countTxnParts(data, maxTxnParts)
	}
	if numParts > maxTxnParts || !decode(data, d.request) {
		return false
	}
	switch request := d.request.(type) {
	case *pb.PutRequest:
		request.Value = nil
	case *pb.TxnRequest:
		dropValues(request)
	}
	d.requestSize = proto.Size(d.request) + numParts*txnPartBytes
	return true
}

// countTxnParts counts the comparisons, operations and requests in an encoded TxnRequest. It
// stops once the result exceeds limit.
func countTxnParts(txn []byte, limit int) (count int) {
	const compareField, nestedTxnField = 1, 4
	for number, op := range messageFields(txn) {
		if count++; count > limit {
			break
		}
		if number == compareField {
			continue
		}
		for number, request := range messageFields(op) {
			if count++; number == nestedTxnField {
				count += countTxnParts(request, limit-count)
			}
		}
	}
	return count
}

// messageFields yields the fields of a message up to the first error. The content is nil
// unless it has a length.
func messageFields(b []byte) iter.Seq2[protowire.Number, []byte] {
	return func(yield func(protowire.Number, []byte) bool) {
		for len(b) > 0 {
			number, wireType, n := protowire.ConsumeField(b)
			if n < 0 {
				return
			}
			var content []byte
			if wireType == protowire.BytesType {
				_, _, tagLen := protowire.ConsumeTag(b)
				content, _ = protowire.ConsumeBytes(b[tagLen:])
			}
			if !yield(number, content) {
				return
			}
			b = b[n:]
		}
	}
}

func decode(data []byte, m proto.Message) bool {
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(data, m) == nil
}

func dropValues(txn *pb.TxnRequest) {
	for _, op := range slices.Concat(txn.GetSuccess(), txn.GetFailure()) {
		if put := op.GetRequestPut(); put != nil {
			put.Value = nil
		}
		dropValues(op.GetRequestTxn())
	}
}

// addResponse decodes the next part of a response, and reports whether it is valid so far.
func (d *decoder) addResponse(data []byte, isLast bool) bool {
	if len(d.partialResponse) > 0 {
		d.partialResponse = append(d.partialResponse, data...)
		data = d.partialResponse
	}
	start, end := d.decodablePart(data, isLast)
	isValid := !isLast || end == len(data)
	if isValid && (end > start || isLast) {
		isValid = d.decodeResponse(data[start:end], isLast)
	}
	if end > 0 || len(d.partialResponse) == 0 {
		d.partialResponse = bytes.Clone(data[end:])
	}
	return isValid
}

// decodablePart returns the bounds of the part of data that can be decoded now. Any sequence
// of whole fields of a message is a message of the same type.
func (d *decoder) decodablePart(data []byte, isLast bool) (start, end int) {
	switch d.method {
	case pb.KV_Range_FullMethodName, pb.Watch_Watch_FullMethodName:
	case pb.KV_RangeStream_FullMethodName:
		if !d.isUnwrapped {
			start = envelopeLen(data)
			if start == 0 {
				return 0, 0
			}
		}
		d.isUnwrapped = !isLast
	default:
		if isLast {
			return 0, len(data)
		}
		return 0, 0
	}
	for end = start; end < len(data); {
		_, _, n := protowire.ConsumeField(data[end:])
		if n < 0 {
			break
		}
		end += n
	}
	return start, end
}

// envelopeLen returns the length of the tag and the size of the only field of a
// RangeStreamResponse, or zero if they are incomplete.
func envelopeLen(data []byte) int {
	if len(data) == 0 {
		return 0
	}
	_, n := protowire.ConsumeVarint(data[1:])
	if n < 0 {
		return 0
	}
	return 1 + n
}

func (d *decoder) decodeResponse(part []byte, isLast bool) bool {
	switch request := d.request.(type) {
	case *pb.RangeRequest:
		var resp pb.RangeResponse
		if !decode(part, &resp) {
			return false
		}
		if d.list == nil {
			d.list = newList(request, d.minRevision, d.emit)
		}
		d.list.add(&resp)
		if isLast {
			d.list.endMessage()
		}
	case *pb.PutRequest:
		var resp pb.PutResponse
		if !decode(part, &resp) {
			return false
		}
		d.addPrevious(request.GetKey(), resp.GetHeader().GetRevision(), resp.GetPrevKv())
	case *pb.DeleteRangeRequest:
		var resp pb.DeleteRangeResponse
		if !decode(part, &resp) {
			return false
		}
		d.addDeletion(request, &resp, revisionBefore(resp.GetHeader(), resp.GetDeleted() > 0))
	case *pb.TxnRequest:
		var resp pb.TxnResponse
		if !decode(part, &resp) {
			return false
		}
		numChanges := countChanges(resp.GetResponses()...)
		progress := txnProgress{before: revisionBefore(resp.GetHeader(), numChanges > 0), numChanges: numChanges}
		d.addTxn(request, &resp, &progress)
	default:
		var resp pb.WatchResponse
		if d.method != pb.Watch_Watch_FullMethodName || !decode(part, &resp) {
			return false
		}
		d.addEvents(resp.GetEvents())
	}
	return true
}

// revisionBefore returns the revision on which a request has operated.
func revisionBefore(header *pb.ResponseHeader, isChange bool) int64 {
	if isChange {
		return header.GetRevision() - 1
	}
	return header.GetRevision()
}

func (d *decoder) addEvents(events []*mvccpb.Event) {
	for _, event := range events {
		kv := event.GetKv()
		c := claim{key: kv.GetKey(), revision: kv.GetModRevision()}
		if event.GetType() == mvccpb.PUT {
			c.content = contentOf(false, kv)
		}
		d.emit(c)
		d.addPrevious(kv.GetKey(), kv.GetModRevision(), event.GetPrevKv())
	}
}

// addPrevious adds the record, if any, that a change at the given revision has replaced.
func (d *decoder) addPrevious(key []byte, revision int64, previous *mvccpb.KeyValue) {
	if previous != nil {
		d.emit(claim{key: key, revision: revision - 1, content: contentOf(false, previous)})
	}
}

// addDeletion adds the deleted records, if they are shown, or the absence of any.
func (d *decoder) addDeletion(req *pb.DeleteRangeRequest, resp *pb.DeleteRangeResponse, before int64) {
	if resp.GetDeleted() == 0 || len(resp.GetPrevKvs()) > 0 {
		d.addRange(&pb.RangeRequest{Key: req.GetKey(), RangeEnd: req.GetRangeEnd(), Revision: before},
			&pb.RangeResponse{Kvs: resp.GetPrevKvs()}, before)
	}
}

func (d *decoder) addRange(req *pb.RangeRequest, resp *pb.RangeResponse, revision int64) {
	l := newList(req, revision, d.emit)
	l.add(resp)
	l.finish()
}

// A txnProgress counts how many of its changes a transaction has made so far.
type txnProgress struct {
	before              int64 // the revision on which it has operated
	numMade, numChanges int
}

// readRevision returns the revision that the next read sees, or zero if no revision has that state.
func (p *txnProgress) readRevision() int64 {
	switch p.numMade {
	case 0:
		return p.before
	case p.numChanges:
		return p.before + 1
	}
	return 0
}

func (d *decoder) addTxn(req *pb.TxnRequest, resp *pb.TxnResponse, progress *txnProgress) {
	ops := req.GetFailure()
	if resp.GetSucceeded() {
		ops = req.GetSuccess()
	}
	results := resp.GetResponses()
	for i := range min(len(ops), len(results)) {
		switch op, result := ops[i], results[i]; {
		case op.GetRequestRange() != nil:
			d.addRange(op.GetRequestRange(), result.GetResponseRange(), progress.readRevision())
		case op.GetRequestDeleteRange() != nil:
			d.addDeletion(op.GetRequestDeleteRange(), result.GetResponseDeleteRange(), progress.before)
			progress.numMade += countChanges(result)
		case op.GetRequestTxn() != nil:
			d.addTxn(op.GetRequestTxn(), result.GetResponseTxn(), progress)
		default:
			d.addPrevious(op.GetRequestPut().GetKey(), progress.before+1, result.GetResponsePut().GetPrevKv())
			progress.numMade++
		}
	}
	if progress.numChanges > 0 {
		return // a comparison that has gone wrong shows as another change
	}
	for i, compared := range req.GetCompare() {
		switch wasRead := i == 0 || resp.GetSucceeded(); {
		case showsComparedRecords(ops, compared):
		case wasRead:
			d.emit(claim{
				kind: claimEquality, key: compared.GetKey(), end: compared.GetRangeEnd(), revision: progress.before,
			})
		default:
			d.emit(claim{}) // etcd stops at the first comparison that fails, and may not have read this
		}
	}
}

// showsComparedRecords reports whether one of ops returns what a comparison has read, as in
// the failure branch of a conditional update.
func showsComparedRecords(ops []*pb.RequestOp, compared *pb.Compare) bool {
	plainRead := &pb.RangeRequest{Key: compared.GetKey(), RangeEnd: compared.GetRangeEnd()}
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool { return proto.Equal(op.GetRequestRange(), plainRead) })
}

// countChanges counts the operations that have changed a key.
func countChanges(results ...*pb.ResponseOp) (count int) {
	for _, result := range results {
		if result.GetResponsePut() != nil || result.GetResponseDeleteRange().GetDeleted() > 0 {
			count++
		}
		count += countChanges(result.GetResponseTxn().GetResponses()...)
	}
	return count
}

// A list cuts the records of a range into claims as they arrive.
type list struct {
	request *pb.RangeRequest
	emit    func(claim)

	// revision is exact once hasHeader is set. A RangeStream has its header last. Until then,
	// it is the lowest revision that fits, which only a deletion in between can make wrong.
	revision  int64
	hasHeader bool
	hasMore   bool
	count     int64

	// part holds the records from start up to lastKey, which no claim has covered yet.
	part           content
	start, lastKey []byte
	isCut          bool
}

func newList(request *pb.RangeRequest, minRevision int64, emit func(claim)) *list {
	return &list{request: request, emit: emit, revision: minRevision, start: request.GetKey()}
}

// isInKeyOrder reports whether the records come in the order of their keys, without omissions.
func (l *list) isInKeyOrder() bool {
	r := l.request
	hasFilter := r.GetMinModRevision()|r.GetMaxModRevision()|r.GetMinCreateRevision()|r.GetMaxCreateRevision() != 0
	return r.GetSortTarget() == pb.RangeRequest_KEY && r.GetSortOrder() != pb.RangeRequest_DESCEND && !hasFilter
}

// add adds the next fields of the response.
func (l *list) add(resp *pb.RangeResponse) {
	if header := resp.GetHeader(); header != nil {
		l.revision = header.GetRevision()
		l.hasHeader = true
	}
	l.hasMore = l.hasMore || resp.GetMore()
	l.count = max(l.count, resp.GetCount())
	for _, kv := range resp.GetKvs() {
		if !l.hasHeader {
			l.revision = max(l.revision, kv.GetModRevision())
		}
		l.part.add(kv, l.request.GetKeysOnly())
		l.lastKey = kv.GetKey()
		if l.part.size >= partBytes {
			l.cut()
		}
	}
}

// endMessage covers everything that the client can now use.
func (l *list) endMessage() {
	if l.hasHeader {
		l.finish()
	} else {
		l.cut()
	}
}

func (l *list) newClaim(kind claimKind) claim {
	c := claim{
		kind: kind, key: l.start, end: l.request.GetRangeEnd(), requestEnd: l.request.GetRangeEnd(),
		revision: l.revision, keysOnly: l.request.GetKeysOnly(), content: l.part,
	}
	if l.request.GetRevision() > 0 {
		c.revision = l.request.GetRevision()
	}
	return c
}

// cut claims that the part is all that there is up to its last key.
func (l *list) cut() {
	if l.part.count == 0 || !l.isInKeyOrder() {
		return
	}
	c := l.newClaim(claimRecords)
	l.start = append(bytes.Clone(l.lastKey), 0)
	if len(c.end) > 0 {
		c.end = l.start
	}
	l.emit(c)
	l.part = content{}
	l.isCut = true
}

// finish claims the rest of the range.
func (l *list) finish() {
	isSingleKey := len(l.request.GetRangeEnd()) == 0
	switch {
	case l.request.GetCountOnly():
		c := l.newClaim(claimCount)
		c.count = l.count
		l.emit(c)
	case !l.isInKeyOrder():
		c := l.newClaim(claimEquality)
		c.keysOnly = c.keysOnly && l.request.GetSortTarget() != pb.RangeRequest_VALUE
		l.emit(c)
	case l.hasMore:
		// The count is not claimed. A wrong one names no key, so no drain would follow soon.
		l.cut()
	case !isSingleKey || !l.isCut:
		l.emit(l.newClaim(claimRecords))
	}
}
