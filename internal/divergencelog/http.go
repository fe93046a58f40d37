package divergencelog

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"
)

const (
	// maxHTTPReaders leaves admin connections for probes and scrapes.
	maxHTTPReaders = 128

	// httpWriteTimeout is how long a client may take to accept some lines.
	httpWriteTimeout = time.Minute
)

// Handler serves the log as newline-delimited JSON. The query parameter "after"
// skips the events up to that sequence number, "tail" skips all but that many, and
// "follow=true" keeps the response open for new ones. An invalid query gets status
// 400, and too many readers get 503. The caller is responsible for access control.
func (l *Log) Handler() http.Handler {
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
		w.Header().Set("Content-Type", "application/x-ndjson")
		w.Header().Set("Cache-Control", "no-store")
		l.serve(r.Context(), w, after, follow)
	})
}

// serve writes lines until there are no more or the client is gone.
func (l *Log) serve(ctx context.Context, w http.ResponseWriter, after int64, follow bool) {
	controller := http.NewResponseController(w)
	for ctx.Err() == nil {
		// The server's own deadline covers the whole response, and would end a stream.
		_ = controller.SetWriteDeadline(time.Now().Add(httpWriteTimeout))
		lines, appended := l.read(after)
		for _, next := range lines {
			if _, err := w.Write(next.json); err != nil {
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
		_ = controller.SetWriteDeadline(time.Time{})
		select {
		case <-ctx.Done():
		case <-appended:
		}
	}
}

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
