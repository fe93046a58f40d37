package decode

// This file decodes the parts of lists and watch responses without copying their values, which are most of
// the bytes that a proxy relays. proto.Unmarshal would allocate each value, only for it to be hashed.

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// unmarshalPart is like proto.Unmarshal for an empty response, except that the values of its records or events
// point into data. It reports whether data is valid.
func unmarshalPart(data []byte, part proto.Message) bool {
	const recordsField, eventsField = 2, 11 // in a RangeResponse and a WatchResponse
	list, isList := part.(*pb.RangeResponse)
	watch, isWatch := part.(*pb.WatchResponse)

	// The library decodes all other fields, which are few.
	others := make([]byte, 0, 2*prefixLen)
	ok := eachField(data, func(f field) bool {
		switch {
		case isList && f.hasBytes(recordsField):
			list.Kvs = append(list.Kvs, new(mvccpb.KeyValue))
			return mergeKeyValue(f.content, list.Kvs[len(list.Kvs)-1])
		case isWatch && f.hasBytes(eventsField):
			watch.Events = append(watch.Events, new(mvccpb.Event))
			return mergeEvent(f.content, watch.Events[len(watch.Events)-1])
		}
		others = append(others, f.encoded...)
		return true
	})
	return ok && proto.UnmarshalOptions{Merge: true, DiscardUnknown: true}.Unmarshal(others, part) == nil
}

func mergeEvent(data []byte, event *mvccpb.Event) bool {
	const typeField, kvField, previousField = 1, 2, 3
	merge := func(data []byte, kv **mvccpb.KeyValue) bool {
		if *kv == nil {
			*kv = new(mvccpb.KeyValue)
		}
		return mergeKeyValue(data, *kv)
	}
	return eachField(data, func(f field) bool {
		switch {
		case f.hasBytes(kvField):
			return merge(f.content, &event.Kv)
		case f.hasBytes(previousField):
			return merge(f.content, &event.PrevKv)
		case f.isInteger(typeField):
			event.Type = mvccpb.Event_EventType(f.value)
		}
		return true
	})
}

func mergeKeyValue(data []byte, kv *mvccpb.KeyValue) bool {
	const keyField, createRevisionField, modRevisionField, versionField, valueField, leaseField = 1, 2, 3, 4, 5, 6
	return eachField(data, func(f field) bool {
		switch {
		case f.hasBytes(keyField):
			kv.Key = bytes.Clone(f.content)
		case f.hasBytes(valueField):
			kv.Value = f.content
		case f.isInteger(createRevisionField):
			kv.CreateRevision = f.value
		case f.isInteger(modRevisionField):
			kv.ModRevision = f.value
		case f.isInteger(versionField):
			kv.Version = f.value
		case f.isInteger(leaseField):
			kv.Lease = f.value
		}
		return true
	})
}

// missingFieldBytes returns how many bytes the length-delimited field at the start of data still lacks, or
// zero if that is not known.
func missingFieldBytes(data []byte) uint64 {
	_, wireType, tagLen := protowire.ConsumeTag(data)
	if tagLen < 0 || wireType != protowire.BytesType {
		return 0
	}
	size, n := protowire.ConsumeVarint(data[tagLen:])
	if n < 0 {
		return 0
	}
	return size - min(size, uint64(len(data)-tagLen-n))
}
