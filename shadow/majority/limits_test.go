package majority

import (
	"testing"
	"time"
)

func TestWaitBudget_PaysOnlyForSlowJobs(t *testing.T) {
	const ms = time.Millisecond
	for _, tt := range []struct {
		name             string
		numJobs          int
		each, idleAtLast time.Duration
		wantSpent        bool
	}{
		{"prompt jobs are free", 1000, 49 * ms, 0, false},
		{"under a second of slow jobs", 3, 300 * ms, 0, false},
		{"over a second of slow jobs", 4, 300 * ms, 0, true},
		{"debt of 200 ms not yet earned", 4, 300 * ms, 399 * ms, true},
		{"debt of 200 ms earned", 4, 300 * ms, 401 * ms, false},
		{"a second of barely slow jobs", 20, 50 * ms, 0, true},
		{"a suspended process owes only a second", 1, time.Hour, 2001 * ms, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var b waitBudget
			now := time.Now()
			b.isSpent(now.Add(-time.Hour)) // the balance is capped, even after an idle hour
			for range tt.numJobs {
				b.beginWait(now)
				now = now.Add(tt.each)
				b.beginWait(now) // the proxy may poll again during a wait
				b.endWait(now, tt.each >= slowJobThreshold)
			}
			if got := b.isSpent(now.Add(tt.idleAtLast)); got != tt.wantSpent {
				t.Errorf("isSpent() = %t, want %t", got, tt.wantSpent)
			}
		})
	}
}

func TestWaitBudget_IsFullAfterIdleHour(t *testing.T) {
	var b waitBudget
	now := time.Now()
	b.beginWait(now)
	b.endWait(now.Add(1900*time.Millisecond), true)
	if b.isSpent(now.Add(time.Hour)); b.balance != maxWaitBalance {
		t.Errorf("the balance is %v, want %v", b.balance, maxWaitBalance)
	}
}

func TestOverloadDetector_FollowsLatestJob(t *testing.T) {
	for _, tt := range []struct {
		name  string
		jobs  []time.Duration
		later time.Duration
		want  bool
	}{
		{"slow job", []time.Duration{overloadThreshold}, 3*time.Second - 1, true},
		{"slow job long ago", []time.Duration{overloadThreshold}, 3 * time.Second, false},
		{"fast job after a slow one", []time.Duration{overloadThreshold, overloadThreshold - 1}, 0, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var d overloadDetector
			now := time.Now()
			for _, duration := range tt.jobs {
				d.observe(now, duration)
			}
			if got := d.isOverloaded(now.Add(tt.later)); got != tt.want {
				t.Errorf("isOverloaded() = %t, want %t", got, tt.want)
			}
		})
	}
}

func TestOverloadDetector_AllowsOneProbe(t *testing.T) {
	var d overloadDetector
	d.tryBeginProbe()
	if d.tryBeginProbe() {
		t.Error("a second probe may begin during the first")
	}
	d.endProbe()
	if !d.tryBeginProbe() {
		t.Error("no probe may begin after the first has ended")
	}
}

func TestBypass_ClosesOnceMajorityIsOneTickBehind(t *testing.T) {
	for _, tt := range []struct {
		name       string
		beforeTick func(*bypass)
		confirmed  int64
		wantOpen   bool
	}{
		{"two ticks behind", func(b *bypass) { b.pass(20) }, 19, true},
		{"one tick behind", func(b *bypass) { b.pass(20) }, 20, false},
		{"restored", func(b *bypass) { b.rewind(5) }, 5, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			hasMajority := func(revision int64) bool { return revision <= tt.confirmed }
			var b bypass
			b.open(10)
			tt.beforeTick(&b)
			b.tick(hasMajority)
			b.pass(30)
			b.tick(hasMajority)
			if got := b.isOpen(); got != tt.wantOpen {
				t.Errorf("isOpen() = %t, want %t", got, tt.wantOpen)
			}
		})
	}
}
