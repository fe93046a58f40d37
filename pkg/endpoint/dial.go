package endpoint

import (
	"context"
	"net"
)

// A DialFunc opens a connection, as [net.Dialer.DialContext] does.
type DialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// Dial uses dial to connect to e at address, which is e.Address or an address that it resolves to.
//
// Without TLS, localhost is tried at 127.0.0.1 first. That is where etcd listens if it is given the same
// name, whereas a resolver prefers [::1], where any local user could be waiting for the password.
func (e Endpoint) Dial(ctx context.Context, dial DialFunc, address string) (net.Conn, error) {
	if host, port, _ := net.SplitHostPort(address); host == "localhost" && e.Network() == "tcp" && !e.UsesTLS() {
		if conn, err := dial(ctx, "tcp", net.JoinHostPort("127.0.0.1", port)); err == nil {
			return conn, nil
		}
	}
	return dial(ctx, e.Network(), address)
}
