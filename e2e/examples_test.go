package e2e

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/loopback"
	"github.com/etcd-parallax/parallax/e2e/internal/process"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// exampleProgram runs one of the programs in docs/examples and collects its
// output across restarts.
type exampleProgram struct {
	spec process.Spec
	proc *process.Process

	mu       sync.Mutex
	out      bytes.Buffer
	consumed int // number of bytes of out that were matched or skipped
}

func (p *exampleProgram) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.out.Write(b)
}

// run starts the named example with the interpreter, and kills it when the test
// ends.
func (p *exampleProgram) run(t *testing.T, interpreter, name string, args ...string) {
	t.Helper()
	path := testkit.RequireProgram(t, interpreter)
	p.spec = process.Spec{Path: path, Args: append([]string{filepath.Join("../docs/examples", name)}, args...),
		Stdout: p, Stderr: p}
	p.start(t)
	t.Cleanup(func() {
		if err := p.proc.Kill(); err != nil {
			t.Error(err)
		}
		if t.Failed() {
			t.Logf("output of %s %s:\n%s", name, args, &p.out)
		}
	})
}

func (p *exampleProgram) start(t *testing.T) {
	t.Helper()
	var err error
	if p.proc, err = process.Start(p.spec); err != nil {
		t.Fatal(err)
	}
}

// waitForOutput waits until text appears in the output after the previous
// match.
func (p *exampleProgram) waitForOutput(t *testing.T, text string) {
	t.Helper()
	harness.Eventually(t, text+" in the output of "+strings.Join(p.spec.Args, " "), func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		n := bytes.Index(p.out.Bytes()[p.consumed:], []byte(text))
		if n >= 0 {
			p.consumed += n + len(text)
		}
		return n >= 0
	})
}

// skipOutput makes waitForOutput ignore the output so far.
func (p *exampleProgram) skipOutput() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.consumed = p.out.Len()
}

// ticketActions returns the ticket actions in the output, such as "OPEN 1",
// except for edits.
func (p *exampleProgram) ticketActions() (actions []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for line := range strings.Lines(p.out.String()) {
		if words := strings.Fields(line); len(words) > 2 && words[1] != "EDIT" {
			actions = append(actions, words[1]+" "+words[2])
		}
	}
	return actions
}

// TestExamplePrograms_FollowIncident runs the example programs of
// docs/reference/api.md. The ticket program must open exactly one ticket per
// incident, even if it or Parallax is killed. This is tested against an
// instance with --data-dir, one without, and both together. The table program
// must display the changes of state.
func TestExamplePrograms_FollowIncident(t *testing.T) {
	c := startDivergentCluster(t, 1)
	var options [2]parallax.Options
	var urls [2]string
	for i := range options {
		ip, err := loopback.Address(23790, 23791)
		if err != nil {
			t.Fatal(err)
		}
		options[i] = parallax.Options{Endpoints: c.Endpoints(), IP: ip}
		urls[i] = loopback.URL("http", ip, 23791)
		if i == 0 {
			options[i].Flags = []string{"--data-dir=" + t.TempDir()}
		}
	}

	var withDataDir, withoutDataDir, withBoth, table exampleProgram
	withDataDir.run(t, "python3", "tickets.py", filepath.Join(t.TempDir(), "state"), urls[0])
	withoutDataDir.run(t, "python3", "tickets.py", filepath.Join(t.TempDir(), "state"), urls[1])
	withBoth.run(t, "python3", "tickets.py", filepath.Join(t.TempDir(), "state"), urls[0], urls[1])
	ticketPrograms := []*exampleProgram{&withDataDir, &withoutDataDir, &withBoth}
	table.run(t, "node", "table.mjs", urls[0])

	var instances [2]*parallax.Process
	startInstances := func(readKey bool) {
		for i := range instances {
			instances[i] = parallax.StartT(t, options[i])
			if readKey {
				readUntilReported(t, instances[i], divergentKey(0))
			}
		}
	}
	killInstances := func() {
		must(t, instances[0].Kill(), instances[1].Kill())
		for _, p := range ticketPrograms {
			p.skipOutput()
		}
	}
	waitForAll := func(text string) {
		for _, p := range ticketPrograms {
			p.waitForOutput(t, text)
		}
	}

	startInstances(true)
	waitForAll("OPEN 1 ")
	for _, p := range ticketPrograms {
		// The program saves its state shortly after it prints the ticket.
		harness.Eventually(t, "the ticket to be saved", func() bool {
			_, err := os.Stat(p.spec.Args[1])
			return err == nil
		})
		must(t, p.proc.Kill())
		p.start(t)
	}
	waitForAll("EDIT 1 ")
	killInstances()
	startInstances(true)
	waitForAll("EDIT 1 ")

	// Repair the key while Parallax and the programs are down.
	killInstances()
	for _, p := range ticketPrograms {
		must(t, p.proc.Kill())
	}
	_, err := c.Put(t.Context(), divergentKey(0), "new")
	must(t, err)
	for _, p := range ticketPrograms {
		p.start(t)
	}
	startInstances(false)
	waitForAll("CLOSE 1 ")

	// An instance that has persisted the incident reopens it if the divergence
	// recurs within an hour.
	must(t, instances[1].Close())
	corruptValue(t, c, c.Members[1], divergentKey(0))
	readUntilReported(t, instances[0], divergentKey(0))
	withDataDir.waitForOutput(t, "REOPEN 1 ")
	withBoth.waitForOutput(t, "REOPEN 1 ")

	for p, want := range map[*exampleProgram][]string{
		&withDataDir:    {"OPEN 1", "CLOSE 1", "REOPEN 1"},
		&withoutDataDir: {"OPEN 1", "CLOSE 1"},
		&withBoth:       {"OPEN 1", "CLOSE 1", "REOPEN 1"},
	} {
		if got := p.ticketActions(); !slices.Equal(got, want) {
			t.Errorf("%s: got tickets %q, want %q", p.spec.Args, got, want)
		}
	}
	for _, text := range []string{"DIVERGENT", c.Members[1].Name, "CONSISTENT", "DIVERGENT", c.Members[1].Name} {
		table.waitForOutput(t, text)
	}
}

// must fails the test immediately if any of the errors is not nil.
func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}
