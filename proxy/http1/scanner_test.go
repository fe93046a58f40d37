package http1

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	get     = "GET /health HTTP/1.1\r\nHost: etcd\r\n\r\n"
	post    = "POST /v3/kv/put HTTP/1.1\r\nHost: etcd\r\n"
	ok      = "HTTP/1.1 200 OK\r\n"
	chunked = "Transfer-Encoding: chunked\r\n\r\n"
)

// A message is a complete request or response.
type message struct {
	start string // the target of a request, or the status of a response
	body  string
	end   int // the offset after its last byte
}

// scan feeds the chunks to s, and returns the messages that have ended.
func scan(t *testing.T, s *Scanner, chunks ...[]byte) (messages []message, err error) {
	var current message
	var body []byte
	offset := 0
	for _, chunk := range chunks {
		for len(chunk) > 0 {
			part, rest, err := s.Scan(chunk)
			if err != nil {
				return messages, err
			}
			if len(rest) >= len(chunk) || len(s.text) > MaxHeaderBytes {
				t.Fatalf("Scan left %d of %d bytes, and buffers %d", len(rest), len(chunk), len(s.text))
			}
			offset, chunk = offset+len(chunk)-len(rest), rest

			if part.Request != nil {
				current.start = part.Request.RequestURI
			} else if part.Response != nil {
				current.start = part.Response.Status
			}
			if body = append(body, part.Body...); part.IsEnd {
				current.body, current.end, body = string(body), offset, nil
				messages = append(messages, current)
			}
		}
	}
	return messages, nil
}

// readWithNetHTTP returns the messages that net/http finds in text before its first error.
func readWithNetHTTP(text string, isResponse bool) (messages []message) {
	source := strings.NewReader(text)
	reader := bufio.NewReader(source)
	for {
		var m message
		var body io.ReadCloser
		if isResponse {
			response, err := http.ReadResponse(reader, nil) //nolint:bodyclose // it reads from memory
			if err != nil || response.StatusCode == http.StatusSwitchingProtocols {
				return messages
			}
			if response.StatusCode < http.StatusOK {
				continue
			}
			if response.ContentLength < 0 && response.TransferEncoding == nil {
				return messages // the body ends only with the connection
			}
			m.start, body = response.Status, response.Body
		} else {
			request, err := http.ReadRequest(reader)
			if err != nil || request.Method == "PRI" { // the preface of HTTP/2
				return messages
			}
			m.start, body = request.RequestURI, request.Body
		}

		data, err := io.ReadAll(body)
		if err != nil {
			return messages
		}
		m.body, m.end = string(data), len(text)-source.Len()-reader.Buffered()
		messages = append(messages, m)
	}
}

// Each of these examples is one valid message.
var (
	requests = map[string]string{
		"no body":           get,
		"empty body":        post + "Content-Length: 0\r\n\r\n",
		"sized body":        post + "Content-Length: 6\r\n\r\n{\r\n\r\n}",
		"bare line feeds":   "POST / HTTP/1.1\nContent-Length: 2\n\n{}",
		"folded field":      post + "X: a\r\n \r\n b\r\n\r\n",
		"chunks":            post + chunked + "1\r\n{\r\nA\r\n\r\n0\r\n\r\n  }\r\n0\r\n\r\n",
		"chunk extension":   post + chunked + "02;a=b\r\n{}\r\n0;c\r\n\r\n",
		"folded trailer":    post + chunked + "0\r\nA: b\r\n \r\nGET http://x/ HTTP/1.1\r\n\r\n",
		"trailer":           post + chunked + "2\r\n{}\r\n0\r\nA: b\r\nC: d\r\n\r\n",
		"chunks and a size": post + "Content-Length: 1\r\n" + chunked + "2\r\n{}\r\n0\r\n\r\n",
		"HTTP/1.0":          "POST / HTTP/1.0\r\nContent-Length: 2\r\n" + chunked + "{}",
	}
	responses = map[string]string{
		"empty body":   ok + "Content-Length: 0\r\n\r\n",
		"sized body":   ok + "Content-Length: 2\r\n\r\n{}",
		"chunks":       ok + chunked + "1\r\n{\r\n2\r\n}\n\r\n0\r\n\r\n",
		"trailer":      ok + chunked + "2\r\n{}\r\n0\r\nGrpc-Trailer-Content-Type: application/grpc\r\n\r\n",
		"100 Continue": "HTTP/1.1 100 Continue\r\n\r\n" + ok + "Content-Length: 2\r\n\r\n{}",
		"204":          "HTTP/1.1 204 No Content\r\n\r\n",
		"chunked 204":  "HTTP/1.1 204 No Content\r\n" + chunked,
		"sized 304":    "HTTP/1.1 304 Not Modified\r\nContent-Length: 2\r\n\r\n",
	}
)

func TestScanner_AgreesWithNetHTTPAtEverySplit(t *testing.T) {
	for isResponse, examples := range map[bool]map[string]string{false: requests, true: responses} {
		for name, example := range examples {
			t.Run(fmt.Sprintf("isResponse=%v/%s", isResponse, name), func(t *testing.T) {
				text := []byte(example + example)
				want := readWithNetHTTP(string(text), isResponse)
				require.Len(t, want, 2)
				for i := range text {
					s := &Scanner{IsResponse: isResponse}
					got, err := scan(t, s, text[:i], text[i:])
					require.NoError(t, err)
					require.Equal(t, want, got, "split at byte %d", i)
					require.True(t, s.IsBetweenMessages())
				}
			})
		}
	}
}

func TestScanner_SkipsEmptyLinesBetweenMessages(t *testing.T) {
	got, err := scan(t, new(Scanner), []byte(get+"\r\n\n"+get))
	require.NoError(t, err)
	assert.Len(t, got, 2)
}

func TestScanner_ExpectsNoBodyForHead(t *testing.T) {
	for _, header := range []string{ok + "Content-Length: 2\r\n\r\n", ok + chunked, ok + "\r\n"} {
		got, err := scan(t, &Scanner{IsResponse: true, IsForHead: true}, []byte(header))
		require.NoError(t, err)
		assert.Equal(t, []message{{start: "200 OK", end: len(header)}}, got)
	}
}

func TestScanner_Fails(t *testing.T) {
	long := strings.Repeat("1", MaxHeaderBytes)
	for name, tt := range map[string]struct {
		text string
		want error // nil stands for any error
	}{
		"upgrade":          {"HTTP/1.1 101 Switching Protocols\r\n\r\n", ErrUpgraded},
		"long field":       {ok + "X: " + long, ErrTooLong},
		"many fields":      {ok + strings.Repeat("X: y\r\n", MaxHeaderBytes), ErrTooLong},
		"long chunk size":  {ok + chunked + long, ErrTooLong},
		"long trailer":     {ok + chunked + "0\r\nX: " + long, ErrTooLong},
		"another protocol": {text: "SSH-2.0-OpenSSH\r\n\r\n"},
		"two sizes":        {text: ok + "Content-Length: 1\r\nContent-Length: 2\r\n\r\n"},
		"unknown encoding": {text: ok + "Transfer-Encoding: gzip\r\n\r\n"},
		"negative chunk":   {text: ok + chunked + "-1\r\n"},
		"huge chunk":       {text: ok + chunked + "8000000000000000\r\n"},
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, len(tt.text)} {
				chunks := slices.Collect(slices.Chunk([]byte(tt.text), size))
				_, err := scan(t, &Scanner{IsResponse: true}, chunks...)
				require.Error(t, err)
				if tt.want != nil {
					require.ErrorIs(t, err, tt.want)
				}
			}
		})
	}
}

func TestScanner_EndingCompletesResponse(t *testing.T) {
	for text, wantBodies := range map[string][]string{
		ok + chunked + "2\r\nab\r\n1\r\nc\r\n0\r\n\r\n": {"!", "ab!", "abc!"},
		"HTTP/1.0 200 OK\r\n\r\nab":                     {"!", "a!", "ab!"},
		ok + "Content-Length: 2\r\n\r\nab":              nil,
	} {
		var bodies []string
		s := &Scanner{IsResponse: true}
		for i := range len(text) {
			_, err := scan(t, s, []byte{text[i]})
			require.NoError(t, err)
			if ending := s.Ending([]byte("!")); ending != nil {
				response, err := http.ReadResponse(bufio.NewReader(strings.NewReader(text[:i+1]+string(ending))), nil)
				require.NoError(t, err)
				body, err := io.ReadAll(response.Body)
				require.NoError(t, err)
				require.NoError(t, response.Body.Close())
				bodies = append(bodies, string(body))
			}
		}
		assert.Equal(t, wantBodies, bodies, "%q", text)
	}
}

// The Scanner may accept more than net/http, because a member ends the connection after such a message. But
// it must agree on every message that net/http accepts.
func FuzzScanner(f *testing.F) {
	for _, example := range requests {
		f.Add(example+get, false, uint8(0))
	}
	for _, example := range responses {
		f.Add(example+example, true, uint8(6))
	}
	f.Fuzz(func(t *testing.T, text string, isResponse bool, chunkSize uint8) {
		chunks := slices.Collect(slices.Chunk([]byte(text), 1+int(chunkSize)))
		got, err := scan(t, &Scanner{IsResponse: isResponse}, chunks...)
		whole, wholeErr := scan(t, &Scanner{IsResponse: isResponse}, []byte(text))
		require.Equal(t, whole, got)
		require.Equal(t, wholeErr, err)

		want := readWithNetHTTP(text, isResponse)
		n := min(len(want), len(got))
		if !slices.Equal(want[:n], got[:n]) || (n < len(want) && !errors.Is(err, ErrTooLong)) {
			t.Errorf("got %#v and the error %v, want %#v", got, err, want)
		}
	})
}
