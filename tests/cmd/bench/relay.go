package main

import (
	"io"
	"net"
)

// relaySubcommand is the first argument that makes this program run the
// baseline TCP relay. The relay needs its own process, so that its CPU time can
// be measured separately.
const relaySubcommand = "relay"

// runTCPRelay runs a minimal TCP proxy that does not inspect the traffic. It
// uses one io.Copy per direction, which Go implements with splice(2). It
// returns only on error.
func runTCPRelay(listenAddress, memberAddress string) error {
	listener, err := net.Listen("tcp", listenAddress)
	if err != nil {
		return err
	}
	for {
		client, err := listener.Accept()
		if err != nil {
			return err
		}
		go relayConn(client, memberAddress)
	}
}

// relayConn connects client to the member, and copies data until either side
// closes its connection.
func relayConn(client net.Conn, memberAddress string) {
	defer client.Close()
	member, err := net.Dial("tcp", memberAddress)
	if err != nil {
		return
	}
	go func() {
		_, _ = io.Copy(member, client)
		member.Close() // unblocks the copy in the other direction
	}()
	_, _ = io.Copy(client, member)
	member.Close()
}
