package e2e

import (
	"bytes"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// attackerAddr is the source address of the malicious clients, which differs
// from that of the well-behaved clients.
var attackerAddr = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}

// http2Attacks maps the name of each attack to a function that writes its
// frames. The function is called repeatedly after the connection preface, with
// increasing stream IDs.
var http2Attacks = map[string]func(f *http2.Framer, id uint32) error{
	"SETTINGS": func(f *http2.Framer, id uint32) error {
		return f.WriteSettings(http2.Setting{ID: http2.SettingHeaderTableSize, Val: id})
	},
	"PING":          func(f *http2.Framer, _ uint32) error { return f.WritePing(false, [8]byte{}) },
	"WINDOW_UPDATE": func(f *http2.Framer, _ uint32) error { return f.WriteWindowUpdate(0, 1) },
	"PRIORITY": func(f *http2.Framer, id uint32) error {
		return f.WritePriority(id, http2.PriorityParam{StreamDep: id + 2})
	},
	"CONTINUATION": func(f *http2.Framer, id uint32) error {
		if id == 1 {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
		}
		return f.WriteContinuation(1, false, bytes.Repeat([]byte("\x00\x01a\x01b"), 20))
	},
	"rapid reset": func(f *http2.Framer, id uint32) error {
		if err := f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: rangeHeaderBlock,
			EndHeaders: true}); err != nil {
			return err
		}
		return f.WriteRSTStream(id, http2.ErrCodeCancel)
	},
	"unfinished requests": func(f *http2.Framer, id uint32) error {
		return f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: rangeHeaderBlock, EndHeaders: true})
	},
	"empty DATA": func(f *http2.Framer, id uint32) error {
		if id == 1 {
			return f.WriteHeaders(http2.HeadersFrameParam{
				StreamID: 1, BlockFragment: rangeHeaderBlock, EndHeaders: true,
			})
		}
		return f.WriteData(1, false, nil)
	},
	"HPACK table churn": func(f *http2.Framer, id uint32) error {
		return f.WriteHeaders(http2.HeadersFrameParam{
			StreamID: id, BlockFragment: bytes.Repeat([]byte("\x40\x00\x00"), 2500), EndHeaders: true, EndStream: true,
		})
	},
	"HPACK table churn at 64 KiB": func(f *http2.Framer, id uint32) error {
		return f.WriteHeaders(http2.HeadersFrameParam{
			StreamID: id, BlockFragment: append([]byte("\x3f\xe1\xff\x03"),
				bytes.Repeat([]byte("\x40\x00\x00"), 2500)...), EndHeaders: true, EndStream: true,
		})
	},
	"header names of 60,000 bytes": func(f *http2.Framer, id uint32) error {
		block := append([]byte("\x00\x7f\xe1\xd3\x03"), bytes.Repeat([]byte("a"), 60_000)...)
		block = append(block, 0)
		if err := f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:16_000],
			EndStream: true}); err != nil {
			return err
		}
		for block = block[16_000:]; len(block) > 16_000; block = block[16_000:] {
			if err := f.WriteContinuation(id, false, block[:16_000]); err != nil {
				return err
			}
		}
		return f.WriteContinuation(id, true, block)
	},
	"garbage": func(f *http2.Framer, _ uint32) error {
		return f.WriteRawFrame(http2.FrameType(rand.IntN(256)), http2.Flags(rand.IntN(256)), rand.Uint32N(1<<31),
			make([]byte, rand.IntN(1000)))
	},
}

// rangeHeaderBlock is the encoded header block of a Range request. It does not
// modify the HPACK dynamic table, so it can be sent repeatedly.
var rangeHeaderBlock = func() []byte {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb.KV/Range"}, {":authority", "etcd"},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		_ = encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}) // cannot fail on a buffer
	}
	return block.Bytes()
}()

// TestServe_WithstandsMaliciousClients checks that HTTP/2 attacks affect only
// the attackers' connections: other clients see no errors, the members stay up,
// and Parallax's memory stays bounded (the bounded resources guarantee in
// docs/design/guarantees.md).
func TestServe_WithstandsMaliciousClients(t *testing.T) {
	t.Run("default", func(t *testing.T) { testMaliciousClients(t) })
	t.Run("without the wait", func(t *testing.T) { testMaliciousClients(t, noWaitFlag) })
}

func testMaliciousClients(t *testing.T, flags ...string) {
	const maxRSS = 96 << 20 // checked after each attack; Parallax starts at 25 MiB
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: flags})
	harness.WaitForMembers(t, p, 3)
	const clients = 3
	goodClients := harness.StartCheckingClients(t, p.ClientURL, "/honest", clients)
	goodClients.WaitForRounds(t, 10)
	t.Logf("RSS before the attacks: %d MiB", harness.MemoryUsage(t, p).RSS>>20)

	for name, writeFrames := range http2Attacks {
		t.Run(name, func(t *testing.T) {
			var wg sync.WaitGroup
			for range 8 {
				wg.Go(func() { runAttack(t, p.ClientURL, writeFrames) })
			}
			wg.Wait()
			goodClients.WaitForRounds(t, 10)
			harness.Eventually(t, "the attackers' connections to close", func() bool {
				// An attack can stall a member. A client that is then redirected keeps its
				// first connection for its watch.
				n := harness.SumMetric(t, p, "parallax_proxy_connections")
				return n == clients || (n <= 2*clients && strings.Contains(string(p.Log()), "action=redirect"))
			})

			rss := harness.MemoryUsage(t, p).RSS
			t.Logf("RSS is %d MiB", rss>>20)
			if rss > maxRSS {
				t.Errorf("RSS is %d MiB, want at most %d", rss>>20, maxRSS>>20)
			}
		})
	}

	for _, m := range c.Members {
		if _, err := m.Client().Status(t.Context(), m.ClientURL); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
	if n := harness.SumMetric(t, p, "parallax_proxy_tap_failures_total"); n == 0 {
		t.Error("no tap was disabled, although some of the attacks cannot be decoded")
	}
	if n := harness.SumMetric(t, p, "parallax_proxy_tap_failures_total", `reason="panic"`); n != 0 {
		t.Errorf("%v taps have panicked", n)
	}
	t.Logf("peak RSS: %d MiB", harness.MemoryUsage(t, p).Peak>>20)
	goodClients.Stop(t)
	harness.AssertNoDivergence(t, p)
}

// runAttack connects to target and calls writeFrames repeatedly, until it
// reaches its time or iteration limit or the connection is closed.
func runAttack(t *testing.T, target string, writeFrames func(*http2.Framer, uint32) error) {
	const maxDuration, maxIterations = 2 * time.Second, 5_000
	dialer := &net.Dialer{LocalAddr: attackerAddr}
	c, err := dialer.DialContext(t.Context(), "tcp", strings.TrimPrefix(target, "http://"))
	if err != nil {
		t.Error(err)
		return
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(maxDuration))

	var readerWG sync.WaitGroup
	readerWG.Go(func() { _, _ = io.Copy(io.Discard, c) })
	defer readerWG.Wait()
	defer c.Close() // unblocks the reader before the Wait above

	var out bytes.Buffer
	out.WriteString(http2.ClientPreface)
	f := http2.NewFramer(&out, nil)
	f.AllowIllegalWrites = true
	_ = f.WriteSettings()
	for i := range uint32(maxIterations) {
		if err := writeFrames(f, 2*i+1); err != nil {
			t.Error(err)
			return
		}
		if out.Len() < 32<<10 {
			continue
		}
		if _, err := c.Write(out.Bytes()); err != nil {
			return // the connection was closed, or the member stopped reading
		}
		out.Reset()
	}
	_, _ = c.Write(out.Bytes())
}
