// Package loopback picks random loopback addresses, so that concurrent test
// processes can listen on the same port numbers. It relies on Linux routing all
// of 127.0.0.0/8 to the loopback interface.
package loopback

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"syscall"
)

// maxAttempts limits how many addresses Address tries. Each cluster uses one of
// about 2^24 addresses, so a failed attempt almost certainly means that another
// program is listening on 0.0.0.0.
const maxAttempts = 32

// Address returns a random address in 127.0.0.0/8 on which all of the given
// ports are currently free. It never returns 127.0.0.1, which other programs
// use.
//
// The ports are not reserved, so binding to them later can still fail.
func Address(ports ...int) (string, error) {
	var lastErr error
	for range maxAttempts {
		ip := randomIP()
		lastErr = checkPortsFree(ip, ports)
		if lastErr == nil {
			return ip, nil
		}
	}
	return "", fmt.Errorf("no loopback address with ports %v free after %d attempts: %w", ports, maxAttempts, lastErr)
}

func randomIP() string {
	return net.IPv4(127, byte(1+rand.IntN(254)), byte(rand.IntN(256)), byte(1+rand.IntN(254))).String()
}

// Port returns the usual port, unless a program such as the host's own etcd listens on it at 0.0.0.0,
// and so occupies it on every loopback address. Port then counts up in steps of 1,000, for example from
// 2379 to 3379. It stays below the ephemeral ports, which outgoing connections can occupy.
func Port(usual int) int {
	const step, firstEphemeralPort = 1000, 32768
	for port := usual; port < firstEphemeralPort; port += step {
		listener, err := net.Listen("tcp", net.JoinHostPort(randomIP(), strconv.Itoa(port)))
		if err == nil {
			_ = listener.Close()
		}
		if !errors.Is(err, syscall.EADDRINUSE) {
			return port
		}
	}
	return usual // Address reports the conflict
}

// URL returns the URL "scheme://ip:port".
func URL(scheme, ip string, port int) string {
	return scheme + "://" + net.JoinHostPort(ip, strconv.Itoa(port))
}

// checkPortsFree returns an error unless each port at ip refuses connections. It dials instead of
// listening, because a child process forked at the wrong moment would inherit the listener and keep
// the port busy until it calls exec.
func checkPortsFree(ip string, ports []int) error {
	for _, port := range ports {
		conn, err := net.Dial("tcp", net.JoinHostPort(ip, strconv.Itoa(port)))
		if err == nil {
			_ = conn.Close()
			return fmt.Errorf("port %d is in use", port)
		}
		if !errors.Is(err, syscall.ECONNREFUSED) {
			return err
		}
	}
	return nil
}
