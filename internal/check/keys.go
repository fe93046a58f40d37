package check

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/scan"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

var errDenied = lastingError{errors.New(compare.PermissionDenied.Reason().Message())}

// compareKeys runs one pass of the background scan.
func (r *run) compareKeys(ctx context.Context, p *pass) {
	// A page can be tried several times, and only its best try counts.
	var best compare.Result
	flush := func() {
		for _, f := range best.Differences {
			for i, g := range f.Groups {
				f.Groups[i] = g.WithoutValue(r.hashKey)
			}
			p.add(f)
		}
		best = compare.Result{}
	}
	var numPages int64
	result, err := scan.Pass{
		Members:          r.client.Tracker,
		Checker:          scan.NewChecker(r.rate(), r.client.Breaker),
		Prefix:           r.Prefix,
		HasRevisionSkew:  func() bool { return p.metadata.has(verify.RuleRevision) },
		RevisionsAtIndex: p.metadata.monitor.RevisionsAtIndex,
		OnPage: func(page compare.Result, _ time.Time) {
			if page.Verdict == verify.Divergent {
				best = page
			}
			// A try that was shortened leaves the other keys to the next page.
			best.Differences = slices.DeleteFunc(slices.Clone(best.Differences), func(f verify.Finding) bool {
				return !page.Range.ContainsKey(f.Key)
			})
		},
		BeforePage: func(ctx context.Context, sofar scan.Result) error {
			if sofar.Pages > numPages {
				numPages = sofar.Pages
				flush()
			}
			if p.findings.IsDivergent(r.stopAt) {
				return errStopped
			}
			r.progress.Estimate("compared "+report.Plural(sofar.Keys, "key"), sofar.Progress(), sofar.StartedAt)
			return r.awaitSpareVoter(ctx, p)
		},
	}.Run(ctx, scan.Result{})
	flush()

	p.keys = result.Keys
	p.revision = result.Revision
	r.report.Scan.BytesRead += result.Bytes
	if n := len(result.Oversized); n > 0 {
		p.notices = append(p.notices, report.OversizedNotice(n, r.formatKey(result.Oversized[0], 0)))
	}
	if read, ok := r.client.Breaker.LastBrokenRead(); ok {
		err = errStopped
		p.notices = append(p.notices, noticef(report.CodeBrokenRead, "The scan was stopped: %s",
			read.Describe(cli.RangeQuoter(r.redactor))).WithMembers(read.Member.ID.String()))
	}
	for _, id := range p.view.MemberIDs {
		switch reason := result.Missed[id]; {
		case err != nil:
			p.skip(id, errStopped)
		case reason == compare.FutureRevision.Reason():
			p.skip(id, errLagging)
		case reason == compare.PermissionDenied.Reason():
			p.skip(id, errDenied)
		case reason == compare.Unreachable.Reason() || reason == compare.ConnChanged.Reason():
			p.skip(id, errors.New(reason.Message()))
		case reason != "":
			p.skip(id, lastingError{errors.New(reason.Message())})
		case p.metadata.summary.LatestStatus[id].Revision > result.Revision && !p.metadata.has(verify.RuleRevision):
			p.skip(id, errors.New("it has writes that no other member has applied"))
		}
	}
}

// awaitSpareVoter returns errStopped unless keys may be read within --wait.
func (r *run) awaitSpareVoter(ctx context.Context, p *pass) error {
	var status compare.ReadStatus
	etcdclient.PollUntil(ctx, r.memberWait(), func() bool {
		status = r.client.Breaker.Status()
		return status != compare.NoSpareVoter
	})
	if status == compare.NoSpareVoter {
		p.notices = append(p.notices, noticef(report.CodeNoSpareVoter, "Not all keys were compared: %s. --force "+
			"accepts the risk of losing quorum.", status.Reason().Message()))
	}
	if status != compare.OK {
		return errStopped
	}
	return nil
}
