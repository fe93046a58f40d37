package diagnose

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// putSimulatedKey writes key and waits until all members have applied it.
func putSimulatedKey(t *testing.T, sim *simulation.Cluster, key string) {
	t.Helper()
	put := &pb.PutRequest{Key: []byte(key), Value: []byte("v")}
	err := sim.ConnectClient(sim.URLs()[0]).Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{})
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
}

// Under revision skew diagnose scans the keys twice. The second scan must not
// repeat a read that crashed a member in the first.
func TestDiagnose_SharesQuarantineBetweenScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, 3)
		putSimulatedKey(t, sim, "fatal")
		faults := simulation.Faults()
		skipIndex := slices.IndexFunc(faults, func(d simulation.Fault) bool { return d.Name == "an entry skipped" })
		sim.InjectFault(faults[skipIndex], sim.Members()[2])
		putSimulatedKey(t, sim, "skipped")

		// A supervisor restarts the member whenever it exits.
		victim, crashes := sim.Members()[0], 0
		victim.CrashOnRead([]byte("fatal"))
		done, stopped := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(stopped)
			for running := true; running; {
				select {
				case <-done:
					running = false
				case <-time.After(500 * time.Millisecond):
				}
				if !victim.IsRunning() {
					crashes++
					victim.Start()
				}
			}
		}()
		plan, out := diagnoseSimulated(t, sim, t.TempDir())
		close(done)
		<-stopped

		if !strings.Contains(out, "comparing keys again") {
			t.Fatalf("there was no second scan:\n%s", out)
		}
		if plan != nil {
			t.Errorf("diagnose suggests the step %q, which ends with another scan", plan.NextStep.Action)
		}
		if crashes != 1 {
			t.Errorf("the member crashed %d times, want once", crashes)
		}
		if !strings.Contains(out, "m1 disconnected while reading") {
			t.Errorf("the report does not name the member:\n%s", out)
		}
	})
}

func TestReadFirstKeys_CrashesAtMostOneMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, 3)
		putSimulatedKey(t, sim, "fatal")
		for _, m := range sim.Members() {
			m.CrashOnRead([]byte("fatal"))
		}
		c := connectSimulated(t, sim)
		defer c.Close()

		if _, ok := readFirstKeys(t.Context(), c); ok {
			t.Error("readFirstKeys succeeded, want failure")
		}
		if down := slices.DeleteFunc(sim.Members(), (*simulation.Member).IsRunning); len(down) != 1 {
			t.Errorf("%d members crashed, want 1", len(down))
		}
	})
}

// connectSimulated connects to sim in the way that the command does.
func connectSimulated(t *testing.T, sim *simulation.Cluster) *etcdclient.Cluster {
	t.Helper()
	var target etcdclient.Target
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(flags, simulatedSystem(sim))
	if err := errors.Join(flags.Set("endpoints", sim.URLs()[0]), target.Resolve()); err != nil {
		t.Fatal(err)
	}
	c, err := target.Connect(t.Context(), cli.NewProgress(io.Discard))
	if err != nil {
		t.Fatal(err)
	}
	return c
}
