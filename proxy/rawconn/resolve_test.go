package rawconn

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// listenByName listens on 127.0.0.1, and returns the port with a host name.
func listenByName(t *testing.T) (address string) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	_, port, _ := net.SplitHostPort(listener.Addr().String())
	return net.JoinHostPort("member.test", port)
}

func dialAndClose(ctx context.Context, d *Dialer, address string) error {
	conn, err := d.Dial(ctx, "tcp", address)
	if err != nil {
		return err
	}
	return conn.Close()
}

func TestDialer_UsesPreviousAnswerWhileLookupHangs(t *testing.T) {
	address, answers := listenByName(t), make(chan []string)
	defer close(answers)
	var numLookups atomic.Int64
	d := NewDialer(func(ctx context.Context, _ string) ([]string, error) {
		numLookups.Add(1)
		if err := ctx.Err(); err != nil {
			t.Errorf("the lookup ended with its dial: %v", err)
		}
		return <-answers, nil
	})

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	for range 100 {
		if err := dialAndClose(canceled, d, address); !errors.As(err, new(*net.DNSError)) {
			t.Fatalf("Dial() = %v without an answer, want a DNS error", err)
		}
	}
	answers <- []string{"127.0.0.2", "127.0.0.1"} // nothing listens at the first
	testutil.Eventually(t, "the answer", func() bool { return d.AwaitFirstLookup(canceled, "tcp", address) == nil })
	for range 3 {
		if err := dialAndClose(t.Context(), d, address); err != nil {
			t.Error(err)
		}
	}
	if n := numLookups.Load(); n > 2 {
		t.Errorf("%d lookups were started, want at most 2", n)
	}
}

func TestDialer_FollowsChangedAnswer(t *testing.T) {
	address := listenByName(t)
	type step struct {
		name        string
		ips         []string
		err         error
		wantSuccess bool
	}
	var current atomic.Pointer[step]
	d := NewDialer(func(context.Context, string) ([]string, error) {
		s := current.Load()
		return s.ips, s.err
	})
	for _, s := range []step{
		{"an old address", []string{"127.0.0.2"}, nil, false},
		{"a new address", []string{"127.0.0.1"}, nil, true},
		{"a failing nameserver", nil, &net.DNSError{IsTemporary: true}, true},
		{"a deleted name", nil, &net.DNSError{IsNotFound: true}, false},
	} {
		current.Store(&s)
		testutil.Eventually(t, "the result for "+s.name, func() bool {
			return (dialAndClose(t.Context(), d, address) == nil) == s.wantSuccess
		})
	}
}

// Only 127.0.0.1 listens, so a dial succeeds exactly if it tries that address.
func TestDialer_LeavesKnownServerOnlyIfNameStillIncludesIt(t *testing.T) {
	for name, tt := range map[string]struct {
		known       string
		answer      []string
		wantSuccess bool
	}{
		"the name has moved away from the server":   {"127.0.0.1", []string{"127.0.0.2"}, true},
		"the name has been deleted":                 {"127.0.0.1", nil, true},
		"the server refuses, and its name is moved": {"127.0.0.2", []string{"127.0.0.1"}, false},
		"the server refuses, and shares its name":   {"127.0.0.2", []string{"127.0.0.1", "127.0.0.2"}, true},
	} {
		t.Run(name, func(t *testing.T) {
			d := NewDialer(func(context.Context, string) ([]string, error) { return tt.answer, nil })
			_, err := d.LookupHost(t.Context(), "member.test")
			require.NoError(t, err)

			conn, err := d.DialKnownServer(t.Context(), listenByName(t), netip.MustParseAddr(tt.known))
			require.Equal(t, tt.wantSuccess, err == nil, "error: %v", err)
			if err == nil {
				require.NoError(t, conn.Close())
			}
		})
	}
}
