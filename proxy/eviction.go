package proxy

// exemptFromEviction keeps c from being evicted when a connection limit is reached. It is called
// once the client has presented a valid certificate, or the member has responded to one of its
// requests. Data that a member sends unprompted does not count, because every connection receives
// the member's SETTINGS frame or certificate.
func (p *Proxy) exemptFromEviction(c *conn) {
	c.isExempt = true
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns.Exempt(c)
}

// exemptIfResponded exempts c from eviction if the member has responded to a request. It is
// called after the request tracker has seen bytes from the member and before they are written, so
// that c is already exempt when the client receives its first response.
func (c *conn) exemptIfResponded() {
	if !c.isExempt && c.protocol.hasResponse() {
		c.proxy.exemptFromEviction(c)
	}
}
