package server

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"

	"github.com/etcd-parallax/parallax/config/smallfile"
)

// A state file in --data-dir is a JSON object with two fields: the state, and
// the CRC-32 of the state without white space. Without the checksum, one
// corrupted digit could make a healthy cluster look foreign or rolled back.
const (
	checksumField    = "crc32"
	maxStateFileSize = 1 << 20
)

// readStateFile decodes the named field of a state file. It returns an error if
// the file is missing, unreadable or damaged.
func readStateFile[T any](path, field string) (T, error) {
	var state T
	data, _, err := smallfile.Read(path, maxStateFileSize)
	if err != nil {
		return state, err
	}
	var content map[string]json.RawMessage
	if err := json.Unmarshal(data, &content); err != nil {
		return state, err
	}
	var compact bytes.Buffer
	if json.Compact(&compact, content[field]) != nil ||
		string(content[checksumField]) != fmt.Sprint(crc32.ChecksumIEEE(compact.Bytes())) {
		return state, errors.New("the content does not match its checksum")
	}
	err = json.Unmarshal(content[field], &state)
	return state, err
}

// writeStateFile atomically replaces a state file, and creates its directory.
func writeStateFile(path, field string, state any) error {
	encoded, err := json.Marshal(state)
	if err != nil {
		return err
	}
	content := map[string]any{field: json.RawMessage(encoded), checksumField: crc32.ChecksumIEEE(encoded)}
	data, err := json.MarshalIndent(content, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return smallfile.WriteAtomic(path, append(data, '\n'))
}
