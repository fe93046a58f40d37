package main

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

const hostileKey = "/registry/configmaps/default/" + servetest.HostileText

// startHostileCluster starts three members that include terminal and shell
// escape sequences in their names, versions, alarms and peer URLs. The third
// member has a different value for a key that includes them too.
func startHostileCluster(t *testing.T) *etcdtest.Cluster {
	c := etcdtest.Start(t, 3, 10)
	for i := range c.Members {
		value := "majority"
		if i == 2 {
			value = "minority"
		}
		c.Members[i].Update(func(m *etcdtest.Member) {
			m.Version, m.StatusErrors = "3.6.0"+servetest.HostileText, []string{servetest.HostileText}
			m.RangeFunc = etcdtest.ServeKVs(etcdtest.KeyValue("/a", "same"),
				etcdtest.KeyValue(hostileKey, value))
			for j, url := range c.URLs() {
				m.MemberListOverride = append(m.MemberListOverride, &pb.Member{
					ID:         uint64(j + 1),
					Name:       fmt.Sprint("m", j+1, servetest.HostileText),
					ClientURLs: []string{url},
					PeerURLs:   []string{fmt.Sprintf("http://127.0.0.%d:2380/%s", j+1, servetest.HostileText)},
				})
			}
		})
	}
	return c
}

// hostileScenarios modify the cluster so that the commands take different code
// paths that print text received from etcd.
var hostileScenarios = map[string]func(*etcdtest.Cluster){
	"minority differs": func(*etcdtest.Cluster) {},
	"no majority":      func(c *etcdtest.Cluster) { c.Members[1].Stop() },
	"status error": func(c *etcdtest.Cluster) {
		c.Members[1].Update(func(m *etcdtest.Member) {
			m.StatusErr = status.Error(codes.Internal, servetest.HostileText)
		})
	},
	"lease error": func(c *etcdtest.Cluster) {
		c.Members[1].Update(func(m *etcdtest.Member) {
			m.MethodErrors = map[string]error{
				pb.Lease_LeaseLeases_FullMethodName: status.Error(codes.PermissionDenied, servetest.HostileText),
			}
		})
	},
	"invalid client URL": func(c *etcdtest.Cluster) {
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.MemberListOverride[1].ClientURLs = []string{"http://" + servetest.HostileText}
			})
		}
	},
}

func TestCommandsEscapeTextFromEtcd(t *testing.T) {
	t.Parallel()
	for name, setUp := range hostileScenarios {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c, dir := startHostileCluster(t), t.TempDir()
				setUp(c)
				backup := etcdtest.TempSnapshot(t, "backup.db", etcdtest.Database{})
				var allOutput strings.Builder
				for _, args := range [][]string{
					{"check"},
					{"check", "--output=json", "--prefix=/"},
					{"check-snapshot", backup},
					{"check", "--verbose", "--read-keys", "--force"},
					{"check", "--verbose", "--save", filepath.Join(dir, "evidence")},
				} {
					var output testutil.LogBuffer
					args = append(args, "--endpoints="+c.URLs()[0], "--wait=1s")
					runWithFakes(t, args, nil, &output)
					servetest.CheckEscaped(t, strings.Join(args, " "), output.String())
					allOutput.WriteString(output.String())
				}
				if !strings.Contains(allOutput.String(), "INJECTED") {
					t.Errorf("the text was never printed, so nothing was tested:\n%s", &allOutput)
				}
			})
		})
	}
}

func TestRepairEscapesTextFromEtcd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, tc := range []struct {
			cluster      *etcdtest.Cluster
			member, want string
		}{
			{startRepairableHostileCluster(t), "3", "This command will:"},
			{startHostileCluster(t), "3", "contains special characters"},
			{startHostileCluster(t), "1", "was not found to differ"},
			{startHostileCluster(t), "unknown", "the members are "},
		} {
			var output testutil.LogBuffer
			runWithFakes(t, dryRunArgs(t, tc.cluster, tc.member), nil, &output)
			servetest.CheckEscaped(t, "repair remove", output.String())
			if !strings.Contains(output.String(), tc.want) || !strings.Contains(output.String(), "INJECTED") {
				t.Errorf("--member=%s: want %q and the text from etcd, got:\n%s", tc.member, tc.want, &output)
			}
		}
	})
}

// startRepairableHostileCluster is like startHostileCluster, but the peer URLs
// and the name of the third member are plain, as etcd's flags need them to be.
func startRepairableHostileCluster(t *testing.T) *etcdtest.Cluster {
	c := startHostileCluster(t)
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) {
			m.MemberListOverride[2].Name = "m3"
			for _, listed := range m.MemberListOverride {
				listed.PeerURLs[0] = strings.TrimSuffix(listed.PeerURLs[0], "/"+servetest.HostileText)
			}
		})
	}
	return c
}

// dryRunArgs returns the arguments that preview the removal of a member of c.
func dryRunArgs(t *testing.T, c *etcdtest.Cluster, member string) []string {
	return []string{
		"repair", "remove", "--manual", "--dry-run", "--member=" + member, "--repair-dir=" + t.TempDir(),
		"--wait=1m", "--endpoints=" + c.URLs()[0],
	}
}

func TestConnectionErrorEscapesTextFromEtcd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 10)
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.StatusErr = status.Error(codes.Internal, servetest.HostileText)
		})
		var output testutil.LogBuffer
		code := runWithFakes(t, []string{"check", "--endpoints=" + c.URLs()[0]}, nil, &output)
		if code != cli.ExitInconclusive || !strings.Contains(output.String(), "INJECTED") {
			t.Errorf("exit code %d, want %d with the member's error:\n%s", code, cli.ExitInconclusive, &output)
		}
		servetest.CheckEscaped(t, "check", output.String())
	})
}

func TestServeEscapesTextFromEtcd(t *testing.T) {
	t.Parallel()
	for name, setUp := range hostileScenarios {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := startHostileCluster(t)
			setUp(c)
			// With a member missing, /readyz names it in every scenario.
			c.Members[0].Update(func(m *etcdtest.Member) {
				learner := &pb.Member{ID: 4, Name: servetest.HostileText, IsLearner: true}
				m.MemberListOverride = append(m.MemberListOverride, learner)
			})
			divergenceLog, clientAddr, adminAddr := startServer(t, "--endpoints="+c.URLs()[0])
			waitFor(t, "the member name in /readyz", func() bool {
				_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/readyz?verbose")
				return strings.Contains(body, "INJECTED")
			})
			kv := servetest.NewKVClient(t, clientAddr)
			waitFor(t, "the key in the divergence log", func() bool {
				// While a voter is down, only the keys that clients write are compared.
				_, _ = kv.Put(t.Context(), &pb.PutRequest{Key: []byte(hostileKey)})
				// A key with unprintable characters is encoded.
				return strings.Contains(divergenceLog.String(), `"key":"base64:`)
			})
			for _, path := range []string{"/readyz?verbose", "/metrics", "/v1/status", "/v1/log"} {
				_, body := servetest.HTTPGet(t, "http://"+adminAddr+path)
				servetest.CheckEscaped(t, path, body)
			}
			text, _ := runLog(t, "--admin=http://"+adminAddr)
			servetest.CheckEscaped(t, "parallax log", text)
			servetest.CheckEscaped(t, "divergence log", divergenceLog.String())
		})
	}
}
