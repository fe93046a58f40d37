package decode

// This file decodes the requests of the JSON gateway. etcd 3.6 and later read them with protojson. etcd 3.5
// passes each key and value to encoding/json instead, which also accepts an array of numbers, and the line
// breaks that many base64 encoders write.

import (
	"bytes"
	"encoding/json"
	"slices"

	"google.golang.org/protobuf/proto"
)

// maxJSONTokens leaves room for every field of the largest transaction. Each token is allocated, so megabytes of
// brackets in an unknown field would take seconds, and far more memory than the budget allows.
const maxJSONTokens = 32 * maxTxnParts

// bytesFields lists the JSON names of all fields of type bytes in the requests that are decoded.
var bytesFields = []json.Token{"key", "value", "range_end", "rangeEnd"}

// unmarshalJSONRequest decodes text into request, and reports whether it is valid and unambiguous.
func unmarshalJSONRequest(text []byte, request proto.Message) bool {
	return jsonOptions.Unmarshal(text, request) == nil || jsonOptions.Unmarshal(withPlainBase64(text), request) == nil
}

// withPlainBase64 returns a copy of text in which each field of type bytes is base64 on a single line, if
// etcd 3.5 can read that field. Everything else is unchanged, and left for protojson to validate.
func withPlainBase64(text []byte) (plain []byte) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	numCopied := 0
	for range maxJSONTokens {
		token, err := decoder.Token()
		if err != nil {
			break
		}

		nameEnd := int(decoder.InputOffset())
		isName := bytes.HasPrefix(bytes.TrimLeft(text[nameEnd:], jsonSpace), []byte(":"))
		var value []byte
		if isName && slices.Contains(bytesFields, token) && decoder.Decode(&value) == nil {
			encoded, _ := json.Marshal(value) // cannot fail for bytes
			plain = append(append(plain, text[numCopied:nameEnd]...), ':')
			plain, numCopied = append(plain, encoded...), int(decoder.InputOffset())
		}
	}
	return append(plain, text[numCopied:]...)
}
