package safefile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"path/filepath"

	"github.com/etcd-parallax/parallax/pkg/trust"
)

// A state file is a JSON object with two fields: the state, and
// the CRC-32 of the state without white space. Without the checksum, one
// corrupted digit could make a healthy cluster look foreign or rolled back.
const (
	checksumField    = "crc32"
	maxStateFileSize = 1 << 20
)

// ReadState decodes the named field of a state file. It returns an error if the file is
// missing, unreadable or damaged, or if Parallax runs as root and an ordinary user controls the
// file.
func ReadState[T any](path, field string) (T, error) {
	var state T
	data, info, err := Read(path, maxStateFileSize)
	if err != nil {
		return state, err
	}
	if err := trust.CheckFileIfRoot(path, info); err != nil {
		return state, err
	}

	var content map[string]json.RawMessage
	if err := json.Unmarshal(data, &content); err != nil {
		return state, err
	}

	// The file is indented, but the checksum was computed over the compact encoding.
	var compact bytes.Buffer
	if json.Compact(&compact, content[field]) != nil ||
		string(content[checksumField]) != fmt.Sprint(crc32.ChecksumIEEE(compact.Bytes())) {
		return state, errors.New("the content does not match its checksum")
	}

	err = json.Unmarshal(content[field], &state)
	return state, err
}

// WriteState atomically replaces a state file, creating its directory if necessary.
func WriteState(path, field string, state any) error {
	encoded, err := json.Marshal(state)
	if err != nil {
		return err
	}
	content := map[string]any{field: json.RawMessage(encoded), checksumField: crc32.ChecksumIEEE(encoded)}
	data, err := json.MarshalIndent(content, "", "  ")
	if err != nil {
		return err
	}

	if err := trust.MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return Replace(path, Bytes(append(data, '\n')))
}
