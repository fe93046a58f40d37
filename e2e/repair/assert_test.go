package repair

import (
	"context"
	"maps"
	"slices"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/simhost"
)

// writeCounts summarizes what became of the acknowledged writes.
type writeCounts struct {
	// discarded is the number of writes that only a replaced member had, and
	// listed is the number of those whose key lost-keys listed.
	discarded, listed int
}

// assertRepaired stops the writers and checks the outcome of a repair. lostKeys
// holds the keys that the final lost-keys listed, by member ID.
func (env *environment) assertRepaired(lostKeys map[string][]string) writeCounts {
	env.Helper()
	env.writers.stop()
	memberIDs := env.assertMembersAgree()
	env.assertHostsRestored()
	env.assertNoDataDeleted()
	return env.assertWritesAccountedFor(memberIDs, lostKeys)
}

// assertMembersAgree checks that the cluster has its original size, no learners
// and the same, correct data on every member. It returns the member IDs.
func (env *environment) assertMembersAgree() (memberIDs []uint64) {
	env.Helper()
	ctx, cancel := context.WithTimeout(env.Context(), harness.WaitTimeout)
	defer cancel()
	list, err := env.Client().MemberList(ctx)
	env.must(err)
	for _, m := range list.Members {
		memberIDs = append(memberIDs, m.ID)
		if m.IsLearner {
			env.Errorf("%s is still a learner", m.Name)
		}
	}
	if len(memberIDs) != len(env.Members) {
		env.Errorf("the member list is %v, want %d members", list.Members, len(env.Members))
	}

	revision, err := env.Put(ctx, "/after", "v")
	env.must(err)
	env.must(env.WaitApplied(ctx))
	var first map[string]string
	for _, m := range env.Members {
		resp, err := m.Client().Get(ctx, env.keyPrefix(), clientv3.WithPrefix(), clientv3.WithRev(revision))
		if err != nil {
			env.Fatalf("read %s: %v", m.Name, err)
		}
		values := map[string]string{}
		for _, kv := range resp.Kvs {
			values[string(kv.Key)] = string(kv.Value)
		}
		for i := range numFixedKeys {
			if got := values[env.fixedKey(i)]; got != correctValue {
				env.Errorf("%s on %s is %q, want %q", env.fixedKey(i), m.Name, got, correctValue)
			}
		}
		if first == nil {
			first = values
		}
		if !maps.Equal(values, first) {
			env.Errorf("%s and %s have different data", m.Name, env.Members[0].Name)
		}
	}
	return memberIDs
}

// assertHostsRestored checks that every configuration file is as it was, that
// none was added, and that the controllers are running.
func (env *environment) assertHostsRestored() {
	env.Helper()
	for _, host := range env.hosts {
		want := env.originalConfig[host]
		got, err := host.ConfigFiles()
		env.must(err)
		paths := slices.Concat(slices.Collect(maps.Keys(got)), slices.Collect(maps.Keys(want)))
		slices.Sort(paths)
		for _, path := range slices.Compact(paths) {
			if got[path] != want[path] {
				env.Errorf("%s on %s has changed to:\n%s\nIt was:\n%s", path, host.Name, got[path], want[path])
			}
		}

		if env.testCase.platform != simhost.Kubeadm {
			continue
		}
		pods, err := host.RunningPods()
		env.must(err)
		for _, name := range simhost.Controllers {
			if !slices.Contains(pods, name) {
				env.Errorf("%s is not running on %s", name, host.Name)
			}
		}
	}
}

// assertNoDataDeleted checks that every tracked directory still exists
// somewhere, and is not empty.
func (env *environment) assertNoDataDeleted() {
	env.Helper()
	for dir, location := range env.dataDirs {
		if _, err := dir.Readdirnames(1); err != nil {
			env.Errorf("the directory that was at %s has been deleted or emptied: %v", location, err)
		}
	}
}

// assertWritesAccountedFor checks that the cluster's history has every write
// that one of its members acknowledged. Of the writes that a replaced member
// acknowledged, the last one of each key must be in that history, or its key
// must be in lostKeys.
func (env *environment) assertWritesAccountedFor(memberIDs []uint64, lostKeys map[string][]string) writeCounts {
	env.Helper()
	var counts writeCounts
	history := env.readHistory()
	lastWrites := map[write]write{} // by member and key
	var lostByKept, unreported []write
	isListed := func(w write) bool { return slices.Contains(lostKeys[strconv.FormatUint(w.memberID, 16)], w.key) }
	inHistory := func(w write) bool { return history[write{key: w.key, value: w.value}] }

	for _, w := range env.writers.acknowledged {
		lastWrites[write{key: w.key, memberID: w.memberID}] = w
		switch {
		case inHistory(w):
		case slices.Contains(memberIDs, w.memberID):
			lostByKept = append(lostByKept, w)
		default:
			counts.discarded++
			if isListed(w) {
				counts.listed++
			}
		}
	}
	for _, w := range lastWrites {
		if !inHistory(w) && !slices.Contains(memberIDs, w.memberID) && !isListed(w) {
			unreported = append(unreported, w)
		}
	}

	const maxExamples = 10
	if n := len(lostByKept); n > 0 {
		env.Errorf("%d writes that a kept member acknowledged are lost: %+v", n, lostByKept[:min(n, maxExamples)])
	}
	if n := len(unreported); n > 0 {
		env.Errorf("%d keys lost a value, but lost-keys did not list them: %+v", n, unreported[:min(n, maxExamples)])
	}
	if env.testCase.discardsWrites && counts.discarded == 0 {
		env.Error("no write was discarded, so the case did not test lost-keys")
	}
	return counts
}

// readHistory returns every key and value that the cluster has ever stored.
func (env *environment) readHistory() map[write]bool {
	env.Helper()
	ctx, cancel := context.WithTimeout(env.Context(), harness.WaitTimeout)
	defer cancel()
	end, err := env.Put(ctx, "/after", "v")
	env.must(err)

	history := map[write]bool{}
	for resp := range env.Client().Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		env.must(resp.Err())
		for _, event := range resp.Events {
			if event.Kv.ModRevision >= end {
				return history
			}
			history[write{key: string(event.Kv.Key), value: string(event.Kv.Value)}] = true
		}
	}
	env.Fatalf("read the history: %v", ctx.Err())
	return nil
}
