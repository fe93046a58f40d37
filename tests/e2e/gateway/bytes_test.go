package gateway

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestRelay_GivesSameBytesAsDirectConnection holds each conversation directly and through Parallax. The counts
// show that the proxy has followed the conversation, instead of giving up on the connection.
func TestRelay_GivesSameBytesAsDirectConnection(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{Version: binary.Etcd35}) // later versions reject a field that occurs twice
	s.put(t, "/large", strings.Repeat("v", 300_000))
	// Give all revisions two digits, so that the length of a response does not depend on the route.
	for revision := int64(0); revision < 10; {
		revision = s.put(t, "/tick", "v")
	}
	p := s.startProxy(t, parallax.Options{})

	var (
		getBody  = fmt.Sprintf(`{"key":%q}`, encode(skippedKey))
		putBody  = fmt.Sprintf(`{"key":%q,"value":%q}`, encode("/written"), encode("v"))
		get, put = request("kv/range", getBody), request("kv/put", putBody)
		getLarge = request("kv/range", fmt.Sprintf(`{"key":%q}`, encode("/large")))
		putLarge = request("kv/put",
			fmt.Sprintf(`{"key":%q,"value":%q}`, encode("/written"), encode(strings.Repeat("v", 300_000))))
		watchBody = fmt.Sprintf(`{"create_request":{"key":%q}}`, encode("/watched"))
	)
	const version = "GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n"

	for _, tc := range []struct {
		name string
		talk func(c *rawConn)
		// These are the least numbers of responses that must be counted: with any reason but "undecoded", and
		// as unprotected.
		followed, unprotected int
	}{
		{name: "keep-alive", followed: 5, talk: func(c *rawConn) {
			for _, text := range []string{get, put, version, getLarge, putLarge, get} {
				c.send(text)
				c.expect(http.StatusOK)
			}
		}},
		{name: "pipelining", followed: 4, talk: func(c *rawConn) {
			c.send(put + version + getLarge + request("no/thing", "{}") + get + put)
			for _, status := range []int{200, 200, 200, 404, 200, 200} {
				c.expect(status)
			}
		}},
		{name: "chunked body", followed: 2, talk: func(c *rawConn) {
			c.send(head("kv/put", "Transfer-Encoding: chunked", "Trailer: Checksum"))
			c.send(fmt.Sprintf("5;extension=1\r\n%s\r\n", putBody[:5]))
			c.send(fmt.Sprintf("%X\r\n%s\r\n0\r\nChecksum: 1\r\n\r\n", len(putBody)-5, putBody[5:]))
			c.expect(http.StatusOK)
			c.send(get)
			c.expect(http.StatusOK)
		}},
		{name: "one byte at a time", followed: 1, talk: func(c *rawConn) {
			for i := range len(put) {
				c.send(put[i : i+1])
			}
			c.expect(http.StatusOK)
		}},
		{name: "Expect 100-continue", followed: 3, talk: func(c *rawConn) {
			// The proxy may hold a transaction back, but the client sends no body until etcd has answered.
			txnBody := `{"success":[{"request_put":` + putBody + `}]}`
			for _, call := range [][2]string{{"kv/put", putBody}, {"kv/txn", txnBody}, {"kv/range", getBody}} {
				c.send(head(call[0], "Expect: 100-continue", fmt.Sprint("Content-Length: ", len(call[1]))))
				c.expect(http.StatusContinue)
				c.send(call[1])
				c.expect(http.StatusOK)
			}
		}},
		{name: "HEAD", followed: 1, talk: func(c *rawConn) {
			c.send("HEAD /version HTTP/1.1\r\nHost: etcd\r\n\r\n" + get)
			c.readUntil("\r\n\r\n")
			c.expect(http.StatusOK)
		}},
		{name: "response that ends with the connection", followed: 1, talk: func(c *rawConn) {
			c.send(strings.Replace(getLarge, "HTTP/1.1", "HTTP/1.0", 1))
			c.expect(http.StatusOK)
			c.expectEnd()
		}},
		{name: "Connection close", followed: 1, talk: func(c *rawConn) {
			c.send(request("kv/put", putBody, "Connection: close"))
			c.expect(http.StatusOK)
			c.expectEnd()
		}},
		{name: "watch", followed: 2, talk: func(c *rawConn) {
			c.send(request("watch", watchBody))
			c.readUntil("\n\r\n") // the header
			c.readUntil("}\n\r\n")
			for _, size := range []int{1, 100_000} {
				s.put(c.t, "/watched", strings.Repeat("v", size))
				c.readUntil("\n\r\n")
			}
			_, err := s.leader.Client().Delete(testContext(c.t), "/watched") // resets the key's version
			require.NoError(c.t, err)
			c.readUntil("\n\r\n")
		}},
		{name: "error from etcd", followed: 1, talk: func(c *rawConn) {
			c.send(request("kv/range", `{"key":"aw==","revision":"1000000"}`) + get)
			c.expect(http.StatusBadRequest)
			c.expect(http.StatusOK)
		}},
		{name: "invalid JSON", followed: 1, talk: func(c *rawConn) {
			c.send(request("kv/put", `{"key":`))
			c.expect(http.StatusBadRequest)
			c.send(get)
			c.expect(http.StatusOK)
		}},
		{name: "field that occurs twice", followed: 2, unprotected: 1, talk: func(c *rawConn) {
			c.send(request("kv/put", `{"key":"aw==",`+putBody[1:]))
			c.expect(http.StatusOK)
			c.send(get)
			c.expect(http.StatusOK)
		}},
		{name: "very long header", talk: func(c *rawConn) {
			c.send(request("kv/put", putBody, "Padding: "+strings.Repeat("a", 100_000)) + get)
			c.expect(http.StatusOK)
			c.expect(http.StatusOK)
		}},
		{name: "invalid chunk", talk: func(c *rawConn) {
			c.send(head("kv/put", "Transfer-Encoding: chunked") + "zz\r\n")
			c.expect(http.StatusBadRequest)
			c.expectEnd()
		}},
		{name: "not HTTP", followed: 1, talk: func(c *rawConn) {
			c.send(get)
			c.expect(http.StatusOK)
			c.send("what is this?\r\n\r\n")
			c.expect(http.StatusBadRequest)
			c.expectEnd()
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			numFollowed := func() int { return countResponses(t, p) - countResponses(t, p, undecodedLabel) }
			followed, unprotected := numFollowed(), countResponses(t, p, unprotectedLabel)
			assertSameBytes(t, s.follower.ClientURL, p.ClientURL, tc.talk)
			assert.GreaterOrEqual(t, numFollowed()-followed, tc.followed, "followed responses")
			assert.GreaterOrEqual(t, countResponses(t, p, unprotectedLabel)-unprotected, tc.unprotected,
				"unprotected responses")
		})
	}

	// etcd ignores whatever follows the first JSON value, and so makes a write that a strict decoder would miss.
	t.Run("text after the JSON", func(t *testing.T) {
		before := countResponses(t, p)
		assertSameBytes(t, s.follower.ClientURL, p.ClientURL, func(c *rawConn) {
			c.send(request("kv/put", putBody+" and more"))
			c.expect(http.StatusOK)
		})
		assert.Equal(t, before+1, countResponses(t, p), "counted responses")
	})

	t.Run("WebSocket", func(t *testing.T) {
		waitForUnprotectedConns := func(n int64) {
			harness.Eventually(t, fmt.Sprint(n, " unprotected connections"), func() bool {
				return harness.StatusReport(t, p).Monitoring.Clients.Majority.UnprotectedConnections == n
			})
		}
		waitForUnprotectedConns(0)
		assertSameBytes(t, s.follower.ClientURL, p.ClientURL, func(c *rawConn) {
			c.send("GET /v3/watch HTTP/1.1\r\nHost: etcd\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" +
				"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n")
			c.expect(http.StatusSwitchingProtocols)
			c.sendFrame(watchBody)
			require.Contains(t, c.readFrame(), "created")
			s.put(t, "/watched", "event")
			require.Contains(t, c.readFrame(), encode("event"))
			_, err := s.leader.Client().Delete(testContext(t), "/watched")
			require.NoError(t, err)
			require.Contains(t, c.readFrame(), "DELETE")
			if c.url == p.ClientURL {
				waitForUnprotectedConns(1)
			}
		})
		waitForUnprotectedConns(0)
	})
	assert.Zero(t, countResponses(t, p, withheldLabel), "withheld responses")
}

func encode(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

// head returns the header of a POST request for a path below /v3/.
func head(path string, fields ...string) string {
	return "POST /v3/" + path + " HTTP/1.1\r\nHost: etcd\r\n" + strings.Join(fields, "\r\n") + "\r\n\r\n"
}

func request(path, body string, fields ...string) string {
	return head(path, append(fields, fmt.Sprint("Content-Length: ", len(body)))...) + body
}

// volatile matches the parts of a response that change with time.
var volatile = regexp.MustCompile(`Date: [^\r]*|revision": ?"\d+"`)

func assertSameBytes(t *testing.T, directURL, proxyURL string, talk func(*rawConn)) {
	t.Helper()
	record := func(url string) string {
		c := dialRaw(t, url)
		defer c.conn.Close()
		talk(c)
		return volatile.ReplaceAllString(c.received.String(), "N")
	}
	want, got := record(directURL), record(proxyURL)
	if got != want {
		i := 0
		for i < min(len(got), len(want)) && got[i] == want[i] {
			i++
		}
		i = max(0, i-100)
		t.Errorf("from byte %d on\ndirectly: %.300q\nproxied:  %.300q", i, want[i:], got[i:])
	}
}

// A rawConn is a plaintext connection that records all the bytes that it receives.
type rawConn struct {
	t        *testing.T
	url      string
	conn     net.Conn
	reader   *bufio.Reader
	received bytes.Buffer
}

func dialRaw(t *testing.T, url string) *rawConn {
	t.Helper()
	conn, err := net.Dial("tcp", strings.TrimPrefix(url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(harness.WaitTimeout)))
	c := &rawConn{t: t, url: url, conn: conn}
	c.reader = bufio.NewReader(io.TeeReader(conn, &c.received))
	return c
}

func (c *rawConn) send(text string) {
	c.t.Helper()
	_, err := io.WriteString(c.conn, text)
	require.NoError(c.t, err, c.url)
}

// expect reads a whole response.
func (c *rawConn) expect(status int) {
	c.t.Helper()
	resp, err := http.ReadResponse(c.reader, nil)
	require.NoError(c.t, err, c.url)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(c.t, err, c.url)
	require.Equal(c.t, status, resp.StatusCode, "%s: %.300s", c.url, body)
}

func (c *rawConn) expectEnd() {
	c.t.Helper()
	_, err := c.reader.ReadByte()
	require.ErrorIs(c.t, err, io.EOF, c.url)
}

// readUntil reads lines until the text that it has read ends with suffix.
func (c *rawConn) readUntil(suffix string) {
	c.t.Helper()
	for text := ""; !strings.HasSuffix(text, suffix); {
		line, err := c.reader.ReadString('\n')
		require.NoError(c.t, err, "%s: after %.300q", c.url, text+line)
		text += line
	}
}

// sendFrame sends a WebSocket text frame of at most 125 bytes. Its mask is zero.
func (c *rawConn) sendFrame(text string) {
	c.t.Helper()
	c.send(string([]byte{0x81, 0x80 | byte(len(text)), 0, 0, 0, 0}) + text)
}

// readFrame returns the payload of a WebSocket frame of less than 64 KiB.
func (c *rawConn) readFrame() string {
	c.t.Helper()
	read := func(n int) []byte {
		data := make([]byte, n)
		_, err := io.ReadFull(c.reader, data)
		require.NoError(c.t, err, c.url)
		return data
	}
	length := int(read(2)[1])
	if length == 126 {
		extended := read(2)
		length = int(extended[0])<<8 | int(extended[1])
	}
	return string(read(length))
}
