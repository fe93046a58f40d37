package check

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

func TestCheck_InconclusiveWhenMembersCannotBeFullyCompared(t *testing.T) {
	t.Parallel()
	t.Run("the cluster has one member", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 1, 10)
			runCheck(t, "--endpoints", c.URLs()[0], "-ojson").expectFacts(t, 3, "too_few_members", "A unverified")
		})
	})
	t.Run("all members are stopped", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.StartWithThousandKeys(t)
			for _, m := range c.Members {
				m.Stop()
			}
			runCheck(t, "--endpoints", c.URLs()[0], "--wait", "1s").expect(t, 3)
		})
	})
}

func TestCheck_OnlyMemberIsIntactIfItsDatabaseWasVerified(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		endpoints := "--endpoints=" + etcdtest.StartWith(t, etcdtest.ServeRecords(11, 0, etcdtest.BaseRecords()...))
		run := runCheck(t, endpoints)
		run.expect(t, 0, "\nINTACT: ", "nothing was compared")
		run.expectNotInOutput(t, "Next steps")
		runCheck(t, endpoints, "--read-keys").expect(t, 3, " parallax check "+endpoints+"\n")
		runCheck(t, endpoints, "--prefix=/none").expect(t, 3)

		other := etcdtest.StartWith(t, func(m *etcdtest.Member) {
			m.ClusterID = 200
			m.ID = 11
			m.LeaderID = 11
		})
		runCheck(t, endpoints+","+other).expect(t, 3, "runbook foreign-cluster")
	})
}

// Only its own repair can proceed while a voter lacks its vote.
func TestCheck_RepairsVoterWithoutVoteEvenIfItDiffers(t *testing.T) {
	t.Parallel()
	for confState, want := range map[string]int{
		`{"voters":[1,2],"learners":[3]}`: 1,
		`{"voters":[1,3],"learners":[2]}`: 0,
	} {
		synctest.Test(t, func(t *testing.T) {
			c := startClusterWithExtraKeyOnC(t)
			for _, m := range c.Members {
				m.Update(func(m *etcdtest.Member) {
					m.Database.ExtraEntries = map[string]map[string]string{"meta": {"confState": confState}}
				})
			}
			got := runCheck(t, "--endpoints", c.URLs()[0], "-ojson").
				expectFacts(t, 1, "C divergent", "voter_without_vote")
			if len(reporttest.Commands(got, "repair remove")) != want {
				t.Errorf("%s: got the steps %q, want %d repairs", confState, got.NextSteps, want)
			}
		})
	}
}

// In an idle cluster, a member that skipped an entry looks as if it were
// lagging. If it applied an entry twice, all the others do (etcd #18667). Both
// must be reported as divergent.
func TestCheck_DetectsRevisionSkewInIdleCluster(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		revisions [3]int64
		wantFacts []string
	}{
		"one member skipped an entry": {
			revisions: [3]int64{10, 9, 10},
			wantFacts: []string{"revision_offset on B", "B revision_offset=-1"},
		},
		"one member applied an entry twice": {
			revisions: [3]int64{10, 10, 11},
			wantFacts: []string{"revision_offset on C", "C revision_offset=1"},
		},
		"all revisions differ": {
			revisions: [3]int64{10, 11, 12},
			wantFacts: []string{"revision_offset without majority", "no_majority", "A conflicting"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.StartWithThousandKeys(t)
				for i, m := range c.Members {
					m.Update(func(m *etcdtest.Member) {
						m.Revision = tc.revisions[i]
						m.RaftIndex, m.AppliedIndex = 20, 20
					})
				}
				runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "-ojson").expectFacts(t, 1, tc.wantFacts...)
			})
		})
	}
}

// A member that joins while the others are being read has not been compared, so the summary must
// not count it.
func TestCheck_DoesNotCountMemberThatJoinsMeanwhile(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		c.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
		time.AfterFunc(5*time.Second, func() { c.Members[2].Update(func(m *etcdtest.Member) { m.Removed = false }) })

		runCheck(t, "--endpoints", c.URLs()[0], "--read-keys", "--rate=4KiB").
			expect(t, 3, "The member list has changed during the check.", "in 1,000 keys on 2 members")
	})
}

// The key that a skipped entry wrote must be reported, along with the later
// writes whose revisions have shifted as a result.
func TestCheck_ListsKeysWrittenAfterSkippedEntry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		put := func(key string, revision int64) *mvccpb.KeyValue { return etcdtest.KeyValueAt(key, "v", revision) }
		for i, m := range c.Members {
			revision, kvs := int64(12), []*mvccpb.KeyValue{put("/first", 3), put("/lost", 11), put("/next", 12)}
			if i == 1 {
				revision, kvs = 11, []*mvccpb.KeyValue{put("/first", 3), put("/next", 11)}
			}
			m.Update(func(m *etcdtest.Member) {
				m.Revision = revision
				m.RaftIndex, m.AppliedIndex = 20, 20
				etcdtest.ServeRecords(revision, 0, kvs...)(m)
			})
		}

		for _, method := range methods {
			got := runCheck(t, "--endpoints", c.URLs()[0], "-ojson", method).expectFacts(t, 1,
				"revision_offset on B", "missing_key /lost on B", "key_revision_mismatch /next on B",
				"divergent_keys=2")
			if len(got.InconclusiveReasons) > 0 || got.Cause != report.CauseApply {
				t.Errorf("%s: got the reasons %v and the cause %q", method, got.InconclusiveReasons, got.Cause)
			}
		}
	})
}

// Endpoints from two clusters are a mistake. The command must not guess which
// cluster the user meant.
func TestCheck_InconclusiveWithEndpointsOfTwoClusters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		first, second := etcdtest.StartWithThousandKeys(t), etcdtest.StartWithThousandKeys(t)
		for _, m := range second.Members {
			m.Update(func(m *etcdtest.Member) {
				m.ClusterID = 200
				m.ID += 10
			})
		}

		run := runCheck(t, "--endpoints", first.URLs()[0]+","+second.URLs()[0], "--rate", "0")
		run.expect(t, 3, "the cluster is split", "runbook foreign-cluster")
		if !strings.Contains(run.stdout, first.URLs()[0]) && !strings.Contains(run.stdout, second.URLs()[0]) {
			t.Errorf("output names neither endpoint:\n%s", run.stdout)
		}
	})
}

func TestCheck_ReportsStoppedMemberAndComparesOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		c.Members[2].Stop()

		run := runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--wait", "2s", "--output", "json")
		res := run.expectFacts(t, 3, "keys_compared=1000", "B ok", "C unreachable", "member_unreachable for C")
		if reasons := res.InconclusiveReasons; len(reasons) != 1 || !strings.Contains(reasons[0].Message, c.URLs()[2]) {
			t.Errorf("reasons = %q, want a single reason naming %s", reasons, c.URLs()[2])
		}
	})
}

func TestCheck_ExplainsMissingReadPermission(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
					return nil, status.Error(codes.PermissionDenied, "etcdserver: permission denied")
				}
			})
		}
		runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--wait", "2s", "--read-keys").
			expect(t, 3, "permission was denied; set --user")
	})
}

// The check must not pass if members deny access to their leases. It does pass
// if their etcd version is too old to list leases.
func TestCheck_VerdictWhenLeasesCannotBeListed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const summary = "1,000 keys on 3 members; revisions, member lists, users and roles also match.\n"
		for wantVerdict, leaseErr := range map[string]error{
			"INCONCLUSIVE": rpctypes.ErrGRPCPermissionDenied,
			"CONSISTENT":   status.Error(codes.Unimplemented, "unknown method"),
		} {
			c := etcdtest.StartWithThousandKeys(t)
			for _, m := range c.Members {
				m.Update(func(m *etcdtest.Member) {
					m.MethodErrors = map[string]error{pb.Lease_LeaseLeases_FullMethodName: leaseErr}
				})
			}

			run := runCheck(t, "--endpoints", c.URLs()[0])
			if !strings.Contains(run.stdout, summary) {
				t.Errorf("the verdict does not end with %q:\n%s", summary, run.stdout)
			}
			const deniedReason = "etcdserver: permission denied"
			if wantVerdict == "CONSISTENT" {
				run.expect(t, 0)
				run.expectNotInOutput(t, deniedReason)
			} else {
				run.expect(t, 3, deniedReason)
			}
		}
	})
}

// A listed member must be compared before the cluster can be called consistent,
// even if none of its advertised URLs leads to it.
func TestCheck_InconclusiveWhenListedMemberHasNoUsableURL(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		// advertisedURL returns the client URL of the third member.
		advertisedURL func(c *etcdtest.Cluster) string
		wantReason    string
	}{
		"URL of another member": {
			advertisedURL: func(c *etcdtest.Cluster) string { return c.URLs()[0] },
			wantReason:    ": c advertises this URL, but requests to it reach a",
		},
		"Unix socket": {
			advertisedURL: func(*etcdtest.Cluster) string { return "unix:///run/etcd" },
			wantReason:    "unix:///run/etcd: the member's advertised client URL is invalid",
		},
		"empty URL": {
			advertisedURL: func(*etcdtest.Cluster) string { return "" },
			wantReason:    "client URL is invalid",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.StartWithThousandKeys(t)
				for _, m := range c.Members {
					m.Update(func(m *etcdtest.Member) {
						m.MemberListOverride = []*pb.Member{
							{ID: 1, Name: "a", ClientURLs: c.URLs()[:1]},
							{ID: 2, Name: "b", ClientURLs: c.URLs()[1:2]},
							{ID: 3, Name: "c", ClientURLs: []string{tc.advertisedURL(c)}},
						}
					})
				}

				run := runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--output", "json")
				reasons := run.expectFacts(t, 3, "keys_compared=1000", "member_no_address for c").InconclusiveReasons
				if len(reasons) != 1 || !strings.Contains(reasons[0].Message, tc.wantReason) {
					t.Errorf("reasons = %q, want one about member c that contains %q", reasons, tc.wantReason)
				}
			})
		})
	}
}

// Three of five members are down. The operator is about to choose which
// survivor to keep, so neither may be blamed if the two disagree.
func TestCheck_BlamesNoMemberWithoutQuorum(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		// divergentKeys lists the keys that have another value on the second member.
		divergentKeys []int
		wantExitCode  int
		wantFacts     []string
	}{
		"survivors disagree": {
			divergentKeys: []int{7},
			wantExitCode:  1,
			wantFacts:     []string{"changed_key /k/0007 without majority", "A conflicting", "B conflicting"},
		},
		"survivors agree": {wantExitCode: 3, wantFacts: []string{"keys_compared=1000", "divergent_keys=0"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 5, 10)
				for i, divergentKeys := range [][]int{nil, tc.divergentKeys} {
					c.Members[i].Update(func(m *etcdtest.Member) {
						m.LeaderID = 0
						m.FailLinearizableList = true
						m.RangeFunc = etcdtest.ServeThousandKeys(divergentKeys...)
					})
				}
				for _, m := range c.Members[2:] {
					m.Stop()
				}

				run := runCheck(t, "--endpoints", strings.Join(c.URLs()[:2], ","), "--rate=0", "--wait=1s", "-ojson")
				run.expectFacts(t, tc.wantExitCode, append(tc.wantFacts, "no_quorum", "member_unreachable for E")...)
			})
		})
	}
}

// A clone of a cluster has the same cluster and member IDs. If its raft index
// gives it away, no member is blamed.
func TestCheck_DetectsEndpointOfClonedCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		original, clone := etcdtest.StartWithThousandKeys(t), etcdtest.StartWithThousandKeys(t)
		for i := range clone.Members {
			original.Members[i].Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 20, 20 })
			clone.Members[i].Update(func(m *etcdtest.Member) {
				m.RaftIndex, m.AppliedIndex, m.RangeFunc = 4, 4, etcdtest.ServeThousandKeys(7)
			})
		}
		run := runCheck(t, "--endpoints", original.URLs()[0]+","+clone.URLs()[1])
		run.expect(t, 3, "two clusters with the same IDs")
		run.expectNotInOutput(t, "/k/0007")
	})
}

func TestCheck_ReportsEachUnreachableMemberWhenOnlyOneResponds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		c.Members[1].Stop()
		c.Members[2].Stop()
		r := runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--wait", "1s", "-ojson").expectFacts(t, 3,
			"keys_compared=0", "member_unreachable for B", "member_unreachable for C")
		// A still has a leader, so the others cannot both be down.
		if steps := r.NextSteps; len(steps) != 1 || steps[0].Action != report.ActionFixAccess {
			t.Errorf("got the warnings %v and the steps %q", r.Warnings, r.NextSteps)
		}
	})
}

// With --wait, the command can gate a member's join: it waits for a member that
// has been added but has not started yet.
func TestCheck_WaitsForUnstartedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		setThirdMember := func(third *pb.Member) {
			for _, m := range c.Members {
				m.Update(func(m *etcdtest.Member) {
					m.MemberListOverride = []*pb.Member{
						{ID: 1, Name: "A", ClientURLs: c.URLs()[:1]},
						{ID: 2, Name: "B", ClientURLs: c.URLs()[1:2]},
						{ID: 3, Name: third.GetName(), ClientURLs: third.GetClientURLs()},
					}
				})
			}
		}
		setThirdMember(&pb.Member{})
		stderr := &outputTrigger{
			Substring: "was added to the cluster but has never started; waiting up to 1m0s (--wait)",
			Action:    func() { setThirdMember(&pb.Member{Name: "C", ClientURLs: c.URLs()[2:]}) },
		}

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Second)
		defer cancel()
		var out strings.Builder
		startedAt := time.Now()
		err := clitest.Execute(ctx, Command(testSystem, &out, stderr), "--endpoints", c.URLs()[0], "--wait", "1m")
		elapsed := time.Since(startedAt)
		require.NoError(t, err, "after %v:\n%s", elapsed, &out)
		assert.Contains(t, out.String(), "keys on 3 members", "after %v", elapsed)
		assert.True(t, stderr.Fired, "the check ended after %v without waiting:\n%s", elapsed, &out)
	})
}

// The first endpoint was restored as a cluster of one, and the second belongs
// to the three members that are still running. Those three must be chosen from
// the start.
func TestCheck_PrefersRunningClusterOverSingleRestoredMember(t *testing.T) {
	t.Parallel()
	for name, delay := range map[string]time.Duration{"prompt": 0, "first probe times out": 1500 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c, restored := etcdtest.StartWithThousandKeys(t), etcdtest.Start(t, 1, 10)
				restored.Members[0].Update(func(m *etcdtest.Member) {
					m.ClusterID, m.ID, m.LeaderID = 200, 11, 11
					// A restore keeps the revision, but starts a new raft log.
					m.RaftIndex, m.AppliedIndex = 4, 4
				})
				running := c.Members[1]
				running.Update(func(m *etcdtest.Member) { m.HangStatus = delay > 0 })
				time.AfterFunc(delay, func() { running.Update(func(m *etcdtest.Member) { m.HangStatus = false }) })

				runCheck(t, "--endpoints="+restored.URLs()[0]+","+running.URL, "--rate", "0", "--wait", "1m", "-ojson").
					expectFacts(t, 3, "keys_compared=1000", "A ok", "B ok", "C ok")
			})
		})
	}
}

func TestCheck_ReportsWrongPasswordAsLoginFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{
					pb.Auth_Authenticate_FullMethodName:    rpctypes.ErrGRPCAuthFailed,
					pb.KV_Range_FullMethodName:             rpctypes.ErrGRPCUserEmpty,
					pb.Maintenance_Snapshot_FullMethodName: rpctypes.ErrGRPCUserEmpty,
				}
			})
		}
		args := []string{"--endpoints", c.URLs()[0], "--user", "root", "--password-file",
			testutil.WriteFile(t, "password", "wrong\n")}
		code, out := runCommand(t, Command, append(args, "--rate", "0")...)
		assert.Equal(t, 3, code, out)
		assert.Equal(t, 1, strings.Count(out, "invalid user ID or password"), out)
		assert.True(t, strings.HasSuffix(out, "1. Correct --user and its password.\n"), out)
	})
}

// After a member has been removed, only the --endpoints flag shows that the
// cluster had a third member. The result must then be inconclusive.
func TestCheck_ReportsEndpointOfRemovedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		memberList := []*pb.Member{{ID: 1, Name: "A", ClientURLs: c.URLs()[:1]},
			{ID: 2, Name: "B", ClientURLs: c.URLs()[1:2]}}
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) { m.MemberListOverride = memberList })
			m.Update(func(m *etcdtest.Member) { m.Database.MemberIDs = []string{"1", "2"} })
		}
		c.Members[2].Stop()
		const want = "; this endpoint is not in the member list, so its member may have been removed or may not have " +
			"rejoined yet"
		args := []string{"--endpoints", strings.Join(c.URLs(), ","), "--wait", "3s"}
		if code, out := runCommand(t, Command, args...); code != 3 || !strings.Contains(out, want) {
			t.Errorf("check: exit %d\n%s", code, out)
		}
		if code, out := runCommand(t, Command, "--endpoints", c.URLs()[0]); code != 0 {
			t.Errorf("check without the removed endpoint: exit %d\n%s", code, out)
		}
	})
}

// An outputTrigger is an [io.Writer] that calls Action the first time a write
// contains Substring. It discards the output.
type outputTrigger struct {
	Substring string
	Action    func()
	Fired     bool // whether Action has been called
}

// Write implements [io.Writer].
func (o *outputTrigger) Write(b []byte) (int, error) {
	if !o.Fired && strings.Contains(string(b), o.Substring) {
		o.Fired = true
		o.Action()
	}
	return len(b), nil
}

func TestCheck_FailsBelowMinRevision(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		endpoint := etcdtest.StartWithThousandKeys(t).URLs()[0]
		runCheck(t, "--endpoints", endpoint, "--min-revision=10", "-ojson").expectFacts(t, 0)
		runCheck(t, "--endpoints", endpoint, "--min-revision=11", "-ojson").expectFacts(t, 3, "revision_too_low for B")
	})
}

func TestCheck_NamesUnsupportedVersion(t *testing.T) {
	t.Parallel()
	for version, isUnsupported := range map[string]bool{"3.3.18": true, "3.4.0": false, "3.10.0": false} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 3, 10)
			for _, m := range c.Members {
				m.SetKeys("right", "/key")
			}
			c.Members[1].Update(func(m *etcdtest.Member) { m.Version = version })
			for exitCode, value := range []string{"right", "wrong"} {
				c.Members[2].SetKeys(value, "/key")
				r := runCheck(t, "--endpoints="+c.URLs()[0], "-ojson").expectFacts(t, exitCode)
				if r.HasNotice(report.CodeUnsupportedVersion) != isUnsupported {
					t.Errorf("%s with a %s value: got %v and %v", version, value, r.Warnings, r.InconclusiveReasons)
				}
			}
		})
	}
}
