package decode

// This file unmarshals the responses of the JSON gateway. Package json is the mirror of encoding/json/v2 for Go 1.26.

import (
	"bytes"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// structOptions read the gateway's JSON into etcd's generated structs, whose tags have the gateway's names. That is
// several times as fast as protojson, but knows no oneofs. All numbers in lists and events have 64 bits, and are
// therefore quoted.
var structOptions = json.JoinOptions(json.StringifyNumbers(true), jsontext.AllowDuplicateNames(true))

// watchOptions also read the name of an event's type.
var watchOptions = json.JoinOptions(structOptions, json.WithUnmarshalers(
	json.UnmarshalFromFunc(func(d *jsontext.Decoder, eventType *mvccpb.Event_EventType) error {
		name, err := d.ReadToken()
		*eventType = mvccpb.Event_EventType(mvccpb.Event_EventType_value[name.String()])
		return err
	})))

func unmarshalJSONResponse(text []byte, response proto.Message) error {
	switch response := response.(type) {
	case *pb.RangeResponse:
		return json.Unmarshal(text, response, structOptions)
	case *pb.WatchResponse:
		envelope := struct {
			Result *pb.WatchResponse `json:"result"`
		}{response}
		return json.Unmarshal(text, &envelope, watchOptions)
	}
	return jsonOptions.Unmarshal(text, response)
}

// jsonHeader returns the header at the start of a response, which may be inside the envelope of a stream.
func jsonHeader(start []byte) (_ Header, ok bool) {
	_, text, _ := bytes.Cut(start, []byte(`"header":`))
	end := bytes.IndexByte(text, '}') // a header has only numbers
	var h pb.ResponseHeader
	err := json.Unmarshal(text[:end+1], &h, structOptions)
	return Header{h.GetClusterId(), quorum.MemberID(h.GetMemberId()), h.GetRevision()}, err == nil
}
