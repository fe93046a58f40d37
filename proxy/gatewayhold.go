package proxy

// This file keeps the status of a gateway write from overtaking the gate, which learns of a response only
// from its body. The member often sends the two separately, above all over HTTP/2.

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// maxReadAhead is far below HTTP/2's initial window of 64 KiB, so the member can send this much without
// hearing from the client. A write's response is longer only if it has records, which the client will read.
const maxReadAhead = 16 << 10

// readAhead extends b, the member's latest bytes, until the tap has seen the body of each write that they
// acknowledge. It waits for at most MaxHold, or until wakeCopyToClient is called. It leaves a failed read to
// the next call of readFromMember.
func (c *conn) readAhead(b []byte) []byte {
	if !c.tap.HasBareAcknowledgement() {
		return b
	}
	defer c.tap.ForgetAcknowledgements()
	timer := time.AfterFunc(MaxHold, c.wakeCopyToClient)
	defer timer.Stop()

	b = slices.Clone(b) // the next read reuses the buffer
	for len(b) < maxReadAhead && c.readAheadErr == nil && c.tap.HasBareAcknowledgement() {
		var next []byte
		next, c.readAheadErr = c.member.ReadChunk()
		c.feedTap(tap.ServerToClient, next)
		b = append(b, next...)
	}
	return b
}

// readFromMember returns the member's next bytes, or the error that readAhead has run into.
func (c *conn) readFromMember() ([]byte, error) {
	if err := c.readAheadErr; err != nil {
		c.readAheadErr = nil
		return nil, err
	}
	return c.member.ReadChunk()
}
