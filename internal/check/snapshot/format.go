package snapshot

import (
	"fmt"
	"strings"
)

// A packedFileFormat is an archive, compression or encryption format in which
// backups are commonly stored.
type packedFileFormat struct {
	// A file has this format if it contains the bytes in magic at the offset
	// magicOffset.
	magicOffset int
	magic       string
	// description completes the sentence "the file is ...", for example with "a
	// tar archive".
	description string
	// unpackVerb and unpackCommand explain how to obtain the snapshot.
	unpackVerb, unpackCommand string
}

const tarMagicOffset = 257

var packedFileFormats = []packedFileFormat{
	{tarMagicOffset, "ustar", "a tar archive", "Extract", "tar -xf FILE"},
	{0, "PK\x03\x04", "a zip archive", "Extract", "unzip FILE"},
	{0, "\x1f\x8b", "compressed with gzip", "Decompress", "gzip -dc FILE > snapshot.db"},
	{0, "\x28\xb5\x2f\xfd", "compressed with zstd", "Decompress", "zstd -dc FILE > snapshot.db"},
	{0, "\xfd7zXZ", "compressed with xz", "Decompress", "xz -dc FILE > snapshot.db"},
	{0, "BZh", "compressed with bzip2", "Decompress", "bzip2 -dc FILE > snapshot.db"},
	{0, "\x04\x22\x4d\x18", "compressed with lz4", "Decompress", "lz4 -dc FILE > snapshot.db"},
	{0, "age-encryption.org/", "encrypted with age", "Decrypt", ageCommand},
	{0, "-----BEGIN AGE ENCRYPTED FILE-----", "encrypted with age", "Decrypt", ageCommand},
	{0, "-----BEGIN PGP MESSAGE-----", openPGP.description, openPGP.unpackVerb, openPGP.unpackCommand},
}

const ageCommand = "age --decrypt -i KEY_FILE -o snapshot.db FILE"

// openPGP describes a file that is encrypted with OpenPGP. The binary form has
// no magic bytes, so isOpenPGPMessage recognizes it instead.
var openPGP = packedFileFormat{
	description: "encrypted with OpenPGP",
	unpackVerb:  "Decrypt", unpackCommand: "gpg --output snapshot.db --decrypt FILE",
}

// unknownFormatError returns the error for a file that is not a bbolt database.
// If it recognizes the format, it explains how to unpack the file.
func (f *File) unknownFormatError() error {
	buf := make([]byte, 512)
	n, _ := f.file.ReadAt(buf, 0) // After a short read, only the bytes that were read are matched.
	header := string(buf[:n])

	for _, format := range packedFileFormats {
		if format.magicOffset <= n && strings.HasPrefix(header[format.magicOffset:], format.magic) {
			return format.needsUnpackingError()
		}
	}
	if isOpenPGPMessage(buf[:n]) {
		return openPGP.needsUnpackingError()
	}
	return &Error{Message: "is not an etcd snapshot. Use a file that was created by \"etcdctl snapshot save\""}
}

func (c packedFileFormat) needsUnpackingError() error {
	return &Error{
		Message: fmt.Sprintf("is %s. %s it with \"%s\", and then check the resulting snapshot",
			c.description, c.unpackVerb, c.unpackCommand),
		NeedsUnpacking: true,
	}
}

// isOpenPGPMessage reports whether header starts with a packet that holds an
// encrypted session key, as every encrypted message does (RFC 9580, sections 4.2,
// 5.1 and 5.3).
func isOpenPGPMessage(header []byte) bool {
	const (
		maxVersionOffset      = 6
		publicKeyPacket       = 1
		symmetricKeyPacket    = 3
		packetBit, newTypeBit = 0x80, 0x40
	)
	if len(header) <= maxVersionOffset || header[0]&packetBit == 0 {
		return false
	}

	// Find the version byte of the OpenPGP packet, which follows the length field.
	// The size of that field depends on whether the packet header has the legacy
	// or the current format (RFC 9580, section 4.2).
	packetType, lengthSize := header[0]>>2&0x0f, 1<<(header[0]&3)%8
	if header[0]&newTypeBit != 0 {
		packetType, lengthSize = header[0]&0x3f, 1
		switch {
		case header[1] == 255:
			lengthSize = 5
		case header[1] >= 192:
			lengthSize = 2
		}
	}
	version := header[1+lengthSize]
	return packetType == publicKeyPacket && (version == 3 || version == 6) ||
		packetType == symmetricKeyPacket && version >= 4 && version <= 6
}
