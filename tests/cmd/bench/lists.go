package main

// This file has the sections that compare the two ways in which kube-apiserver fills a cache: a list
// in pages, and a RangeStream.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const podPrefix = "/registry/pods/"

// These are the phases and figures of the list sections.
const (
	pagesPhase  = "pages-"
	streamPhase = "stream-"

	listTime      = "time"     // in ms
	verifiedShare = "verified" // in percent of the bytes
	peersSent     = "sent"     // in MB
)

// A listFunc reads all keys under podPrefix, and returns the size in bytes of each response.
type listFunc func(context.Context, *clientv3.Client) (sizes []int, _ error)

func newListSections() []*section {
	return []*section{
		newListSection("lists-near", 100, 0, 0),
		newListSection("lists-30ms", 100, 30*time.Millisecond, 0),
		newListSection("lists-60ms", 100, 60*time.Millisecond, 0),
		newListSection("lists-writes", 100, 30*time.Millisecond, 100),
		newListSection("lists-500mb", 500, 60*time.Millisecond, 0),
	}
}

func newListSection(name string, megabytes int, roundTrip time.Duration, putsPerSecond int) *section {
	keys := load.KeySet{Prefix: podPrefix, Count: 100 * megabytes, ValueSize: 10_000}
	return &section{
		name: name,
		description: fmt.Sprintf("One client lists %d MB from etcd %s, in pages of %d keys and as a RangeStream. "+
			"The peers are %d ms away, and the listed keys get %d puts per second. The verified share is a lower "+
			"bound: it counts only protected responses, and assumes that they were the smallest.",
			megabytes, binary.Etcd37, listPageKeys, roundTrip.Milliseconds(), putsPerSecond) + readSetup,
		proxies:  []proxyConfig{noWaitRow, parallaxRow},
		baseline: noWaitName,
		trials: &trialPlan{
			parallaxRuns: 3, usesTLS: true, etcdVersion: binary.Etcd37, remoteRoundTrip: roundTrip, sharedKeys: keys,
			measure: func(t *trial, ctx context.Context) (figures, error) {
				return t.measureLists(ctx, keys, putsPerSecond)
			},
			columns: []column{
				{figure: pagesPhase + listTime, title: "pages, ms"},
				{figure: pagesPhase + verifiedShare, title: "bytes verified, %", summarize: formatRange},
				{figure: pagesPhase + peersSent, title: "sent by the peers, MB", summarize: formatMean},
				{figure: streamPhase + listTime, title: "stream, ms"},
				{figure: streamPhase + verifiedShare, title: "bytes verified, %", summarize: formatRange},
				{figure: streamPhase + peersSent, title: "sent by the peers, MB", summarize: formatMean},
				memoryColumn,
			},
		},
	}
}

func (t *trial) measureLists(ctx context.Context, keys load.KeySet, putsPerSecond int) (figures, error) {
	keys.Count = unlessQuick(t.bench, keys.Count, 1) // a smoke test has only the first few keys
	puts := load.Start(ctx)
	if putsPerSecond > 0 {
		// The puts bypass Parallax, so that all responses that it counts belong to the list.
		puts.GoAtRate(putsPerSecond, load.Forever, func(ctx context.Context, n int) error {
			_, err := t.cluster.Client().Put(ctx, keys.RandomKey(), keys.Value(n))
			return err
		})
	}

	result := make(figures)
	pagesErr := t.addList(ctx, result, pagesPhase, func(ctx context.Context, c *clientv3.Client) ([]int, error) {
		return readPages(ctx, c, listPageKeys)
	})
	streamErr := t.addList(ctx, result, streamPhase, readStream)
	puts.Stop()
	return result, errors.Join(pagesErr, streamErr, puts.Err())
}

// addList records the figures of one list in result. The list gets a fresh Parallax instance,
// because Parallax limits the time for slow verifications (see docs/design/majority.md), and one
// list would use up the time of the next.
func (t *trial) addList(ctx context.Context, result figures, phase string, list listFunc) error {
	part := &trial{bench: t.bench, row: t.row, cluster: t.cluster}
	usage, err := part.measureThroughProxy(ctx, 1, func(clients load.Clients, _ figures) error {
		before, beforeErr := part.countProtected(ctx)
		sentBefore, sentBeforeErr := t.countSentByPeers(ctx)
		start := time.Now()
		sizes, listErr := list(ctx, clients[0])
		result[phase+listTime] = milliseconds(time.Since(start))
		after, afterErr := part.countProtected(ctx)
		sentAfter, sentAfterErr := t.countSentByPeers(ctx)
		result[phase+peersSent] = (sentAfter - sentBefore) / 1e6
		if err := errors.Join(beforeErr, listErr, afterErr, sentBeforeErr, sentAfterErr); err != nil {
			return err
		}
		if part.waitsForMajority() {
			result[phase+verifiedShare] = percentInSmallest(sizes, after-before)
		}
		return nil
	})
	result[peakMemory] = max(result[peakMemory], usage[peakMemory])
	return errors.Join(err, part.cleanUp())
}

// countProtected returns the number of responses that a majority has confirmed so far.
func (t *trial) countProtected(ctx context.Context) (int, error) {
	if t.majorityProxy == nil {
		return 0, nil
	}
	status, err := t.majorityProxy.Majority(ctx)
	return int(status.Protected), err
}

// countSentByPeers returns how many bytes all members but the first have sent to their clients.
func (t *trial) countSentByPeers(ctx context.Context) (sent float64, _ error) {
	for _, m := range t.cluster.Members[1:] {
		samples, err := scrape(ctx, m.ClientURL, t.cluster.ClientTLS())
		if err != nil {
			return 0, err
		}
		sent += parallax.Sum(samples, "etcd_network_client_grpc_sent_bytes_total")
	}
	return sent, nil
}

// percentInSmallest returns the share of all bytes that is in the n smallest responses.
func percentInSmallest(sizes []int, n int) float64 {
	var smallest, total int
	for i, size := range slices.Sorted(slices.Values(sizes)) {
		total += size
		if i < n {
			smallest += size
		}
	}
	return 100 * float64(smallest) / float64(total)
}

// readPages lists in pages of limit keys. Like kube-apiserver, it reads all pages at the revision
// of the first page. A limit of zero disables pagination.
func readPages(ctx context.Context, c *clientv3.Client, limit int64) (sizes []int, _ error) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(podPrefix))
	for key, revision := podPrefix, int64(0); ; {
		resp, err := c.Get(ctx, key, end, clientv3.WithLimit(limit), clientv3.WithRev(revision))
		if err != nil {
			return nil, err
		}
		sizes = append(sizes, sizeOf(resp.Kvs))
		if !resp.More {
			return sizes, nil
		}
		key = string(resp.Kvs[len(resp.Kvs)-1].Key) + "\x00"
		revision = cmp.Or(revision, resp.Header.Revision)
	}
}

func readStream(ctx context.Context, c *clientv3.Client) (sizes []int, _ error) {
	// Like a cache fill, the call has no deadline.
	callCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	messages, err := c.GetStream(callCtx, podPrefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	for message := range messages {
		err = errors.Join(err, message.Err())
		sizes = append(sizes, sizeOf(message.GetKvs()))
	}
	return sizes, err
}

func sizeOf(kvs []*mvccpb.KeyValue) (size int) {
	for _, kv := range kvs {
		size += len(kv.Key) + len(kv.Value)
	}
	return size
}
