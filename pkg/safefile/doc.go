// Package safefile reads small files and secrets, and writes files atomically.
//
// # Reading
//
// [Read] is for small files, such as a configuration or a certificate. It is limited in size and
// duration, even if the path turns out to be a pipe, a device or a hung file system. [ReadText]
// also decodes a byte order mark. [ReadSecret] and [ReadSecretLine] reject a file to which other
// users have access.
//
// [ReadState] and [WriteState] handle the files in --state-dir, which have a checksum.
//
// # Writing
//
// [Create] and [Replace] never leave an incomplete file at the destination, even after an error, a
// kill or a power failure. Only the owner can read the file.
//
// The content goes to a temporary file in the same directory, which gets its final name once it has
// been synced. If a process is killed before then, the next write to the same path removes the
// temporary file, unless it is empty.
//
// A temporary file is not hidden, because it can be large and hold secrets. Its name starts with
// "partial-", so that callers that match file names by prefix do not mistake it for the complete
// file.
package safefile
