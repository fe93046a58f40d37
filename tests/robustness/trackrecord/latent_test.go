package trackrecord

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// This file reproduces damage that has not affected any client yet, and that only
// "parallax check" can find.

// reproduce11651BeforeLoss advances the auth revision of one member, and writes
// nothing afterwards.
func reproduce11651BeforeLoss(ctx context.Context, t *trial) error {
	stale := t.chosenMember()
	if err := advanceAuthRevisionByRestart(ctx, t, t.Cluster.OtherMembers(stale)[0], stale); err != nil {
		return err
	}
	if err := t.verifyLatentDamage(ctx, "revision", stale); err != nil {
		return err
	}
	truth, err := inject.ReadGroundTruth(ctx, t.Cluster, "/")
	if err != nil {
		return err
	}
	for _, revision := range truth.Revisions {
		if revision != truth.MinRevision {
			return fmt.Errorf("a write has already been lost: the revisions are %v", truth.Revisions)
		}
	}
	return nil
}

// reproduce22376 leaves every member with a key that makes it exit when it is read.
func reproduce22376(ctx context.Context, t *trial) error {
	const key = "/recreated"
	if err := fault.ReproduceIssue22376(ctx, t.Cluster.Client(), key); err != nil {
		return err
	}
	for _, m := range t.Cluster.Members {
		if err := waitForCompaction(ctx, m); err != nil {
			return err
		}
	}
	return t.verifyLatentDamage(ctx, key, t.Cluster.Members...)
}

// waitForCompaction waits until m has logged the end of its first compaction.
func waitForCompaction(ctx context.Context, m *cluster.Member) error {
	return waitForLog(ctx, m, "finished scheduled compaction")
}

// waitForLog waits until the log of m contains message.
func waitForLog(ctx context.Context, m *cluster.Member, message string) error {
	return wait.Until(ctx, fmt.Sprintf("%s to log %q", m.Name, message), func() error {
		log, err := os.ReadFile(m.LogPath)
		if err == nil && !bytes.Contains(log, []byte(message)) {
			return errors.New("the message is not in the log")
		}
		return err
	})
}

// verifyLatentDamage verifies that "parallax check" reports the subject on exactly
// the damaged members, or nothing in a control, and that no member exits.
func (t *trial) verifyLatentDamage(ctx context.Context, subject string, damaged ...*cluster.Member) error {
	output, err := t.runCheckCommand(ctx, !t.isControl)
	if err := errors.Join(err, t.Cluster.WaitReady(ctx)); err != nil || t.isControl {
		return err
	}
	var r report.Report
	if err := json.Unmarshal(output, &r); err != nil {
		return err
	}

	var got, want []string
	for _, d := range r.Differences {
		for _, name := range r.MemberNames(d.DivergentMemberIDs) {
			got = append(got, fmt.Sprintf("%s: %s %s", name, d.Kind, d.Key+d.NonKeySubject))
		}
	}
	for _, m := range damaged {
		want = append(want, fmt.Sprintf("%s: %s %s", m.Name, t.testCase.latentDamage, subject))
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		return fmt.Errorf("parallax check reported %q, want %q", got, want)
	}
	return nil
}
