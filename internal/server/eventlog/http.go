package eventlog

import (
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

const (
	// maxReaders limits the number of concurrent HTTP requests for the log.
	maxReaders = 128

	// keepAliveInterval is how often a streaming client receives an empty line.
	keepAliveInterval = 15 * time.Second

	// clientWriteTimeout is how long an HTTP client may take to accept one line
	// before it is disconnected.
	clientWriteTimeout = 10 * time.Second
)

// RegisterHandlers serves the log at /v1/incident, and the lines that keys
// yields at /v1/incident/keys. The caller is responsible for access control.
//
// A slow client cannot delay the log or other clients. Each is served by its
// own goroutine, and has only a position in the shared buffer instead of a
// queue.
func (l *Log) RegisterHandlers(mux *http.ServeMux, keys func() iter.Seq[[]byte]) {
	serveKeys := func(out *lineWriter, r *http.Request) error {
		if r.URL.RawQuery != "" {
			return errors.New("/v1/incident/keys does not accept query parameters")
		}
		out.setContentType()
		for key := range keys() {
			if !out.writeLine(key) {
				break
			}
		}
		return nil
	}
	mux.HandleFunc("/v1/incident", l.newHandler(l.serveLines))
	mux.HandleFunc("/v1/incident/keys", l.newHandler(serveKeys))
}

// newHandler returns a handler that calls serve for GET requests, subject to
// the limit on concurrent readers. An error from serve is sent to the client
// with status 400.
func (l *Log) newHandler(serve func(*lineWriter, *http.Request) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		if r.Method != http.MethodGet {
			w.Header().Set("Allow", http.MethodGet)
			message := fmt.Sprintf("method %.40q is not allowed; use GET", r.Method)
			writeError(w, http.StatusMethodNotAllowed, message)
			return
		}

		select {
		case l.readerSlots <- struct{}{}:
			defer func() { <-l.readerSlots }()
		default:
			w.Header().Set("Retry-After", "10")
			writeError(w, http.StatusServiceUnavailable,
				"too many clients are reading the divergence log; close some connections or retry later")
			return
		}

		out := &lineWriter{w, http.NewResponseController(w)}
		if err := serve(out, r); err != nil {
			writeError(w, http.StatusBadRequest, err.Error())
			return
		}
		out.flush()

		// Clear the deadline, because the connection may be reused. If that is
		// not supported, no deadline was set in the first place.
		_ = out.controller.SetWriteDeadline(time.Time{})
	}
}

func writeError(w http.ResponseWriter, code int, message string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(map[string]string{"error": message}) // fails only if the client is gone
}

// serveLines responds with the newest line or, if the "after" parameter is set,
// with all buffered lines that have a higher sequence number. If the "follow"
// parameter is true, it then keeps streaming new lines.
func (l *Log) serveLines(out *lineWriter, r *http.Request) error {
	after, follow, err := parseQuery(r.URL.RawQuery)
	if err != nil {
		return err
	}
	lines, lastSeq, more := l.Since(after)
	if len(lines) == 0 && after < 0 && !follow {
		out.w.WriteHeader(http.StatusNoContent)
		return nil
	}

	out.setContentType()
	keepAlive := time.NewTicker(keepAliveInterval)
	defer keepAlive.Stop()
	for {
		for _, line := range lines {
			if !out.writeLine(line) {
				return nil
			}
		}
		if !follow || !out.flush() {
			return nil
		}

		select {
		case <-more:
			lines, lastSeq, more = l.Since(lastSeq)
		case <-keepAlive.C:
			lines = [][]byte{[]byte("\n")}
		case <-r.Context().Done():
			return nil
		case <-l.stopped:
			return nil
		}
	}
}

// parseQuery parses the query parameters of /v1/incident. after is -1 if it is
// not set. If a parameter is repeated, its last value is used.
func parseQuery(rawQuery string) (after int64, follow bool, err error) {
	params, err := url.ParseQuery(rawQuery)
	if err != nil {
		return 0, false, errors.New("the query string is not correctly URL-encoded")
	}

	after = -1
	for name, values := range params {
		value := values[len(values)-1]
		switch name {
		case "after":
			after, err = strconv.ParseInt(value, 10, 64)
			if err != nil || after < 0 {
				return 0, false, fmt.Errorf(
					`invalid value %.40q for "after": use the seq field of an event, or 0 for all events`, value)
			}
		case "follow":
			follow, err = strconv.ParseBool(value)
			if err != nil {
				return 0, false, fmt.Errorf(`invalid value %.40q for "follow": use true or false`, value)
			}
		default:
			return 0, false, fmt.Errorf(`unknown query parameter %.40q: use "after" or "follow"`, name)
		}
	}
	return after, follow, nil
}

// A lineWriter writes newline-delimited JSON to one HTTP client. It sets a new
// deadline for each write, because the server's write timeout applies to the
// entire response and would end a stream.
type lineWriter struct {
	w          http.ResponseWriter
	controller *http.ResponseController
}

func (lw *lineWriter) setContentType() {
	lw.w.Header().Set("Content-Type", "application/x-ndjson")
}

// writeLine writes a line and reports whether it succeeded within
// clientWriteTimeout.
func (lw *lineWriter) writeLine(line []byte) bool {
	if !lw.extendDeadline() {
		return false
	}
	_, err := lw.w.Write(line)
	return err == nil
}

// flush sends buffered data to the client and reports whether it succeeded
// within clientWriteTimeout.
func (lw *lineWriter) flush() bool {
	return lw.extendDeadline() && lw.controller.Flush() == nil
}

func (lw *lineWriter) extendDeadline() bool {
	return lw.controller.SetWriteDeadline(time.Now().Add(clientWriteTimeout)) == nil
}
