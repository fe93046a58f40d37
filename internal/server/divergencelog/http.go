package divergencelog

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// maxHTTPReaders limits concurrent requests for the log, to leave connections on the admin
	// listener for probes and scrapes.
	maxHTTPReaders = 128

	// httpWriteTimeout is how long a client may take to receive one batch of lines.
	httpWriteTimeout = time.Minute
)

// Handler returns a handler that serves the log as newline-delimited JSON. It accepts these query
// parameters:
//
//   - after=SEQ skips the events up to and including that sequence number.
//   - tail=N skips all but the last N events. It can be combined with after.
//   - follow=true keeps the response open and streams new events.
//
// An invalid query gets status 400, and a request beyond the limit of 128 concurrent readers gets
// 503. A request for which showsKeys returns false gets the same events without key names.
func (l *Log) Handler(showsKeys func(*http.Request) bool) http.Handler {
	var numReaders atomic.Int64
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		after, follow, err := l.parseQuery(r.URL.RawQuery)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		defer numReaders.Add(-1)
		if numReaders.Add(1) > maxHTTPReaders {
			http.Error(w, "too many clients are reading the divergence log; close some connections or retry later",
				http.StatusServiceUnavailable)
			return
		}

		contentType := "application/x-ndjson"
		if strings.Contains(r.Header.Get("Accept"), "text/html") {
			// A browser would download NDJSON instead of showing it. The log must never be served as
			// HTML, because etcd's clients choose the key names.
			contentType = "text/plain; charset=utf-8"
		}
		w.Header().Set("Content-Type", contentType)
		w.Header().Set("Cache-Control", "no-store")
		l.serve(r.Context(), w, after, follow, showsKeys(r))
	})
}

// serve writes the lines with sequence numbers greater than after. If follow is set, it then
// streams new lines until ctx is canceled or a write fails.
func (l *Log) serve(ctx context.Context, w http.ResponseWriter, after int64, follow, showsKeys bool) {
	controller := http.NewResponseController(w)
	for ctx.Err() == nil {
		// The server's WriteTimeout covers the whole response and would cut off a stream, so
		// replace it with a deadline per batch. If w does not support deadlines, carry on without
		// one.
		_ = controller.SetWriteDeadline(time.Now().Add(httpWriteTimeout))
		lines, appended := l.read(after)
		for _, next := range lines {
			data := next.json
			if !showsKeys && next.withoutKeys != nil {
				data = next.withoutKeys
			}
			if _, err := w.Write(data); err != nil {
				return
			}
			after = next.seq
		}
		if len(lines) > 0 {
			continue
		}

		if !follow || controller.Flush() != nil {
			return
		}

		// The next event may be days away, and a deadline cannot be extended once it has expired.
		_ = controller.SetWriteDeadline(time.Time{})
		select {
		case <-ctx.Done():
		case <-appended:
		}
	}
}

// parseQuery parses the parameters described at [Log.Handler]. It converts tail to a sequence
// number, and returns the later position if after is also given. Errors are meant for the client,
// and quote at most 40 characters of its input.
func (l *Log) parseQuery(rawQuery string) (after int64, follow bool, err error) {
	params, err := url.ParseQuery(rawQuery)
	if err != nil {
		return 0, false, errors.New("the query string is not correctly URL-encoded")
	}

	l.mu.Lock()
	lastSeq := l.lastSeq
	l.mu.Unlock()

	var beforeTail int64
	for name := range params {
		switch value := params.Get(name); name {
		case "after":
			if after, err = strconv.ParseInt(value, 10, 64); err != nil || after < 0 || after > lastSeq {
				return 0, false, fmt.Errorf(
					`invalid value %.40q for "after": use the seq of an event, up to %d, or 1 for all events`,
					value, lastSeq)
			}
		case "tail":
			n, err := strconv.ParseUint(value, 10, 32)
			if err != nil {
				return 0, false, fmt.Errorf(`invalid value %.40q for "tail": use a number of events`, value)
			}
			// If fewer than n events have been logged, there is nothing to skip. Subtracting anyway
			// would give a position before startSeq, which read would mistake for a restart.
			if int64(n) <= lastSeq-l.startSeq {
				beforeTail = lastSeq - int64(n)
			}
		case "follow":
			if follow, err = strconv.ParseBool(value); err != nil {
				return 0, false, fmt.Errorf(`invalid value %.40q for "follow": use true or false`, value)
			}
		default:
			return 0, false, fmt.Errorf(`unknown query parameter %.40q: use "after", "tail" or "follow"`, name)
		}
	}
	return max(after, beforeTail), follow, nil
}
