package e2e

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// streamEvent is an event as received from GET /v1/log.
type streamEvent struct {
	parallax.IncidentEvent

	raw string // the JSON line as received
}

// eventSubscriber follows the divergence log. If Parallax restarts, it resumes
// after the last event that it received.
type eventSubscriber struct {
	t      *testing.T
	url    string
	cancel context.CancelFunc
	done   chan struct{}

	mu     sync.Mutex
	events []streamEvent
}

// subscribe starts a subscriber that runs until the test ends.
func subscribe(t *testing.T, adminURL string) *eventSubscriber {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	s := &eventSubscriber{t: t, url: adminURL + "/v1/log?follow=true", cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(s.done)
		client := &http.Client{Transport: new(http.Transport)}
		defer client.CloseIdleConnections()
		retry := time.NewTicker(10 * time.Millisecond)
		defer retry.Stop()
		for ctx.Err() == nil {
			_ = s.follow(ctx, client) // fails while Parallax is down
			<-retry.C
		}
	}()
	t.Cleanup(s.stop)
	return s
}

func (s *eventSubscriber) stop() {
	s.cancel()
	<-s.done
}

// follow requests the events after the last one received, and records them
// until the stream ends.
func (s *eventSubscriber) follow(ctx context.Context, client *http.Client) error {
	after := int64(0)
	if events := s.receivedEvents(); len(events) > 0 {
		after = events[len(events)-1].Seq
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("%s&after=%d", s.url, after), nil)
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(resp.Body, 1024))
		return fmt.Errorf("%s: %s %s", s.url, resp.Status, text)
	}
	scanner := bufio.NewScanner(resp.Body)
	for scanner.Scan() {
		if !json.Valid(scanner.Bytes()) {
			return nil // Parallax was killed in the middle of a line
		}
		decoded, err := servetest.ParseEvent([]byte(scanner.Text() + "\n"))
		if err != nil {
			s.t.Errorf("%v: %s", err, scanner.Text())
			continue
		}
		event := streamEvent{parallax.IncidentEvent{Event: *decoded}, scanner.Text()}
		s.mu.Lock()
		s.events = append(s.events, event)
		s.mu.Unlock()
	}
	return scanner.Err()
}

func (s *eventSubscriber) receivedEvents() []streamEvent {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.events)
}

// waitForEvent waits until the subscriber has received a matching event, and
// returns the first one.
func (s *eventSubscriber) waitForEvent(t *testing.T, what string, match func(streamEvent) bool) (matched streamEvent) {
	t.Helper()
	harness.Eventually(t, what+" in the streamed log", func() bool {
		events := s.receivedEvents()
		i := slices.IndexFunc(events, match)
		if i >= 0 {
			matched = events[i]
		}
		return i >= 0
	})
	return matched
}

// mentionsKey returns a predicate that reports whether an event names the key.
func mentionsKey(key string) func(streamEvent) bool {
	return func(event streamEvent) bool {
		return event.IsFinding() && event.Key == key
	}
}

// assertSingleOpenIncident checks that no event was duplicated or reordered,
// and that all events belong to one incident that is still open.
func (s *eventSubscriber) assertSingleOpenIncident(t *testing.T) {
	t.Helper()
	events := s.receivedEvents()
	for i, event := range events {
		var valid bool
		switch {
		case i == 0:
			valid = event.Type == divergencelog.Opened
		case event.Seq <= events[i-1].Seq:
		case event.Type == divergencelog.Dropped:
			valid = event.Count == 0 // after a restart
		case events[i-1].Type == divergencelog.Dropped:
			valid = event.Type == divergencelog.Opened && event.Incident == events[0].Incident
		default:
			isContainment := event.Type == divergencelog.Drained || event.Type == divergencelog.WatchesReset
			valid = (event.IsFinding() || isContainment) && event.Incident == events[0].Incident
		}
		if !valid {
			t.Errorf("unexpected event %d: %s", i+1, event.raw)
		}
	}
}
