package trackrecord

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
)

// A peerNetwork relays the raft traffic between the members of a cluster. It
// can delay or interrupt the traffic from one member to another, but it never
// modifies, duplicates or reorders messages.
//
// Package netfault is not sufficient for this, because all peers connect to a
// member at the same address, and only HTTP headers identify them.
type peerNetwork struct {
	servers []*http.Server

	mu    sync.Mutex
	links map[[2]string]*peerLink // keyed by the hexadecimal IDs of the sender and the receiver
}

// A peerLink carries the raft messages from one member to another.
type peerLink struct {
	mu      sync.Mutex
	state   linkState
	delayed []raftMessage    // oldest first
	streams []*io.PipeWriter // the response bodies that the receiver reads
}

type linkState int

const (
	linkUp      linkState = iota
	linkDelayed           // messages are queued
	linkDown              // connections are closed and refused
)

// A raftMessage is a message in transit. Appended entries have their own stream
// and encoding. They are relayed in arbitrary chunks, for which only data and
// stream are set.
type raftMessage struct {
	data   []byte
	stream io.Writer

	messageType uint64
	term        uint64
	hasContext  bool // for a heartbeat, whether the leader has a pending read
}

// These are values of raftpb.MessageType.
const (
	msgHeartbeat = 8
	msgReadIndex = 15
)

// attach listens at the peer URL of m, and configures m to listen at another
// address. It must be called before m starts.
func (n *peerNetwork) attach(m *cluster.Member) error {
	listener, err := net.Listen("tcp", strings.TrimPrefix(m.PeerURL, "http://"))
	if err != nil {
		return err
	}
	port := loopback.Port(2380)
	ip, err := loopback.Address(port)
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	memberURL := loopback.URL("http", ip, port)
	target, err := url.Parse(memberURL)
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	m.Flags = append(m.Flags, "--listen-peer-urls="+memberURL)

	relay := &httputil.ReverseProxy{
		Rewrite:        func(r *httputil.ProxyRequest) { r.SetURL(target) },
		ModifyResponse: n.interceptStream,
		Transport:      &http.Transport{DisableKeepAlives: true},
		ErrorLog:       log.New(io.Discard, "", 0),
	}
	server := &http.Server{ReadHeaderTimeout: time.Minute}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// A member without a stream to a peer posts its messages instead, which
		// would bypass the fault.
		if r.Method == http.MethodPost && n.hasFault() {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		relay.ServeHTTP(w, r)
	})
	n.servers = append(n.servers, server)
	go func() { _ = server.Serve(listener) }() // returns when close is called
	return nil
}

// close stops all relays.
func (n *peerNetwork) close() error {
	var errs []error
	for _, server := range n.servers {
		errs = append(errs, server.Close())
	}
	return errors.Join(errs...)
}

// interceptStream passes the body of a raft stream through its link. In etcd,
// the receiver opens the stream, and the messages are in the response.
func (n *peerNetwork) interceptStream(resp *http.Response) error {
	req := resp.Request
	if !strings.HasPrefix(req.URL.Path, "/raft/stream/") || resp.StatusCode != http.StatusOK {
		return nil
	}
	link := n.linkByID(req.Header.Get("X-Raft-To"), req.Header.Get("X-Server-From"))
	reader, writer := io.Pipe()
	if !link.addStream(writer) {
		return errors.New("the link is down")
	}

	read := readChunk
	if strings.HasPrefix(req.URL.Path, "/raft/stream/message/") {
		read = readRaftMessage
	}
	body := resp.Body
	resp.Body = reader
	go func() {
		defer body.Close()
		for {
			message, err := read(body)
			if err != nil {
				writer.CloseWithError(err)
				return
			}
			message.stream = writer
			link.send(message)
		}
	}()
	return nil
}

func readChunk(r io.Reader) (raftMessage, error) {
	data := make([]byte, 4<<10)
	size, err := r.Read(data)
	return raftMessage{data: data[:size]}, err
}

// readRaftMessage reads a raftpb.Message that is preceded by its size.
func readRaftMessage(r io.Reader) (raftMessage, error) {
	const typeField, termField, contextField = 1, 4, 12

	header := make([]byte, 8)
	if _, err := io.ReadFull(r, header); err != nil {
		return raftMessage{}, err
	}
	body := make([]byte, binary.BigEndian.Uint64(header))
	if _, err := io.ReadFull(r, body); err != nil {
		return raftMessage{}, err
	}

	message := raftMessage{data: slices.Concat(header, body)}
	for len(body) > 0 {
		number, _, size := protowire.ConsumeField(body)
		if size < 0 {
			return raftMessage{}, protowire.ParseError(size)
		}
		value, _ := protowire.ConsumeVarint(body[protowire.SizeTag(number):])
		switch number {
		case typeField:
			message.messageType = value
		case termField:
			message.term = value
		case contextField:
			message.hasContext = value > 0 // the value is the length of the context
		}
		body = body[size:]
	}
	return message, nil
}

// link returns the link that carries messages from sender to receiver.
func (n *peerNetwork) link(sender, receiver *cluster.Member) *peerLink {
	return n.linkByID(fmt.Sprintf("%x", sender.ID), fmt.Sprintf("%x", receiver.ID))
}

func (n *peerNetwork) linkByID(senderID, receiverID string) *peerLink {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.links == nil {
		n.links = make(map[[2]string]*peerLink)
	}
	key := [2]string{senderID, receiverID}
	if n.links[key] == nil {
		n.links[key] = &peerLink{}
	}
	return n.links[key]
}

// setLinksOf changes the state of all links to and from m.
func (n *peerNetwork) setLinksOf(c *cluster.Cluster, m *cluster.Member, state linkState) {
	for _, peer := range c.OtherMembers(m) {
		n.link(m, peer).setState(state)
		n.link(peer, m).setState(state)
	}
}

// hasFault reports whether any link is delayed or down.
func (n *peerNetwork) hasFault() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, link := range n.links {
		if !link.isUp() {
			return true
		}
	}
	return false
}

func (l *peerLink) isUp() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state == linkUp
}

// addStream registers a new stream. It returns false if the link is down.
func (l *peerLink) addStream(stream *io.PipeWriter) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state == linkDown {
		return false
	}
	l.streams = append(l.streams, stream)
	return true
}

func (l *peerLink) send(message raftMessage) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.delayed = append(l.delayed, message)
	if l.state != linkDelayed {
		l.deliverLocked(len(l.delayed))
	}
}

// setState changes the state of the link. When a delay ends, the queued
// messages are delivered.
func (l *peerLink) setState(state linkState) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state = state
	if state == linkDown {
		for _, stream := range l.streams {
			stream.CloseWithError(net.ErrClosed)
		}
		l.streams = nil
	}
	if state != linkDelayed {
		l.deliverLocked(len(l.delayed))
	}
}

// deliverWhile delivers delayed messages in order, and stops at the first one
// for which shouldDeliver returns false.
func (l *peerLink) deliverWhile(shouldDeliver func(raftMessage) bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.delayed) > 0 && shouldDeliver(l.delayed[0]) {
		l.deliverLocked(1)
	}
}

// deliverLocked delivers the n oldest messages. The caller must hold l.mu.
func (l *peerLink) deliverLocked(n int) {
	for _, message := range l.delayed[:n] {
		_, _ = message.stream.Write(message.data) // a message for a closed stream is lost
	}
	l.delayed = l.delayed[n:]
}

// waitForDelayed waits until at least n of the delayed messages match.
func (l *peerLink) waitForDelayed(ctx context.Context, n int, match func(raftMessage) bool) error {
	return poll(ctx, func() (bool, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		numMatching := 0
		for _, message := range l.delayed {
			if match(message) {
				numMatching++
			}
		}
		return numMatching >= n, nil
	})
}
