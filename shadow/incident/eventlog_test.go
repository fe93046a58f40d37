package incident_test

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/internal/server/eventlog"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// A persistentTracker is a Tracker that writes its events to an event log and
// restores its state from there, as in a Parallax process.
type persistentTracker struct {
	*incident.Tracker
	log  *eventlog.Log
	stop func()
}

func startPersistentTracker(t *testing.T, dataDir string) *persistentTracker {
	p := &persistentTracker{
		Tracker: incident.New(incident.Config{HashKey: []byte("a key for tests")}),
	}
	restore := func(_, encodedState []byte) {
		var state incident.State
		if err := json.Unmarshal(encodedState, &state); err != nil {
			t.Error(err)
		}
		p.Restore(state, time.Now())
	}
	write := func(e incident.Event) {
		state, err := json.Marshal(e.State())
		if err != nil {
			t.Error(err)
		}
		p.log.Append(incidentlog.LineEncoder(incidentlog.Renderer{}.EventReport(e, nil)), state)
	}
	p.log = eventlog.New(eventlog.Options{Dir: dataDir, Schema: report.Schema, OnRecover: restore})

	var trackerWG, logWG sync.WaitGroup
	trackerCtx, stopTracker := context.WithCancel(t.Context())
	logCtx, stopLog := context.WithCancel(t.Context())
	logWG.Go(func() { _ = p.log.Run(logCtx) })
	trackerWG.Go(func() { _ = p.Run(trackerCtx, write) })
	p.stop = func() {
		// The tracker stops first, so that the log can persist its last event.
		stopTracker()
		trackerWG.Wait()
		stopLog()
		logWG.Wait()
	}

	p.SetMembers(0xc1, []incident.Member{
		{ID: 1, Name: "etcd-1", IsVoter: true},
		{ID: 2, Name: "etcd-2", IsVoter: true},
		{ID: 3, Name: "etcd-3", IsVoter: true},
	}, true, true, time.Now())
	return p
}

// recordFullScan records a full scan of a store with a single key, which may be
// missing on member 1.
func (p *persistentTracker) recordFullScan(presentOnMember1 bool) {
	start := time.Now()
	<-time.After(time.Second)

	key := []byte("/registry/pods/shop/cart-9")
	kvs := []kvcheck.KV{{Key: key, Value: []byte("confidential-value"), Version: 1}}
	responses := []kvcheck.Response{
		{MemberID: 1, Epoch: 1, KVs: kvs},
		{MemberID: 2, Epoch: 1, KVs: kvs},
		{MemberID: 3, Epoch: 1, KVs: kvs},
	}
	if !presentOnMember1 {
		responses[0].KVs = nil
	}
	r := kvcheck.Range{Key: key, Revision: 9}
	result := kvcheck.CompareResponses(r, responses, responses)
	result.Range, result.Responses = r, responses

	p.RecordResult(result, time.Now(), time.Now())
	p.RecordCoverage(map[quorum.MemberID]time.Time{1: start, 2: start, 3: start})
}

// An incident that spans several restarts of Parallax is opened only once, and
// closes only after a scan has found the members consistent. Its events must
// not contain the value of any key.
func TestTracker_KeepsOneIncidentAcrossRestarts(t *testing.T) {
	dataDir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		runProcess := func(isRepaired bool) *persistentTracker {
			p := startPersistentTracker(t, dataDir)
			<-time.After(time.Second)
			p.recordFullScan(isRepaired)
			<-time.After(2 * time.Minute)
			return p
		}
		runProcess(false).stop()
		runProcess(false).stop()
		p := runProcess(true)
		defer p.stop()

		lines, _, _ := p.log.Since(0)
		var got []string
		ids := map[string]bool{}
		for _, line := range lines {
			event := reporttest.Decode(t, line)
			ids[event.Incident.ID] = true
			got = append(got, fmt.Sprint(event.Event, " ", event.Status, " ", event.Incident.OpenedAt.Format("05.000")))
		}
		if len(ids) != 1 {
			t.Errorf("got incident IDs %v, want one", ids)
		}
		const want = "opened divergent 02.050, resolved consistent 02.050"
		if strings.Join(got, ", ") != want {
			t.Errorf("got events %q, want %q", got, want)
		}
		if strings.Contains(fmt.Sprintf("%s", lines), "confidential") {
			t.Error("the log contains the value of a key")
		}
	})
}
