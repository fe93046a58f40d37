package docs

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

const (
	// commandTimeout limits one command, and allows for a machine that is busy
	// with other tests.
	commandTimeout = time.Minute

	// retryInterval is the delay before retrying a command that the
	// documentation says to retry.
	retryInterval = 200 * time.Millisecond
)

// docRunner runs the commands of one document in order. Shell variables carry
// over from one command to the next, as in an interactive shell.
type docRunner struct {
	*testing.T
	*testEnv
	variables string           // assignments so far, prepended to each command
	server    *process.Process // the running "parallax serve", if any
	serverLog bytes.Buffer     // its standard error

	// allowInconclusive is set while a command may exit with code 3.
	allowInconclusive bool
}

// variableAssignment matches a command that only assigns shell variables.
var variableAssignment = regexp.MustCompile(`^(export )?([A-Z_]+=("[^"]*"|\S+)\s*)+(#.*)?$`)

// runCommand substitutes the test environment's values into a documented
// command and runs it in the way that suits its kind.
func (r *docRunner) runCommand(text string) {
	if strings.HasPrefix(strings.TrimSpace(text), "etcdutl snapshot restore ") {
		r.restoreMembers(text)
		return
	}
	if strings.HasPrefix(strings.TrimSpace(text), "mv -T --backup=numbered ") {
		r.replaceData(text)
		return
	}
	before, after := r.manualSteps(text)
	before()
	text = r.substitute(text)
	r.Logf("$ %s", strings.TrimSpace(text))

	switch {
	case variableAssignment.MatchString(strings.TrimSpace(text)):
		r.variables += text
	case strings.Contains(text, "parallax serve"):
		r.startServer(strings.TrimPrefix(text, "sudo "))
	case strings.Contains(text, "follow"), strings.Contains(text, "keep-alive"):
		r.runUntilOutput(text)
	default:
		r.runToCompletion(text)
	}
	after()
}

// shellPrelude adapts programs to a test. make only checks that it knows the
// target, curl fails on an HTTP error and ignores the user's configuration, and
// jq writes each line immediately, as it does on a terminal. sudo runs its
// command as the current user.
const shellPrelude = `make() { command make -n -C "$ROOT" "$@"; }
curl() { command curl --disable --noproxy '*' --fail --show-error "$@"; }
jq() { command jq --unbuffered "$@"; }
sudo() { "$@"; }
`

// shellCommand returns a command that runs text in bash. It has its own process
// group, so that canceling ctx also stops its children.
func (r *docRunner) shellCommand(ctx context.Context, text string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "bash", "-e", "-o", "pipefail", "-c", r.variables+shellPrelude+text)
	cmd.Dir = r.dir
	cmd.Env = r.environ
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM) }
	cmd.WaitDelay = 10 * time.Second
	return cmd
}

// retryableCommand matches the commands that the documentation says to retry if
// they fail.
var retryableCommand = regexp.MustCompile(`etcdctl .*( member | alarm disarm && )`)

// comparingCommand matches the commands that exit with code 1 if they find a
// difference.
var comparingCommand = regexp.MustCompile(`parallax (check|repair lost-writes)`)

// runToCompletion runs a command that exits on its own. It must exit with code
// 0, or with 1 if it checks a cluster that is divergent. Commands that match
// retryableCommand are retried until they succeed or time out.
func (r *docRunner) runToCompletion(text string) {
	r.Helper()
	ctx, cancel := context.WithTimeout(r.Context(), commandTimeout)
	defer cancel()
	for {
		out, err := r.shellCommand(ctx, text).CombinedOutput()
		require.NoError(r.T, testutil.CheckNoCrash(out))
		var exitErr *exec.ExitError
		switch {
		case err == nil, r.allowInconclusive && errors.As(err, &exitErr) && exitErr.ExitCode() == 3:
			r.Logf("%.2000s", out)
			return
		case errors.As(err, &exitErr) && exitErr.ExitCode() == 1 && r.isDivergent && comparingCommand.MatchString(text):
			r.Logf("%.2000s", out)
			return
		case !retryableCommand.MatchString(text) || ctx.Err() != nil:
			r.Fatalf("%v\n%s", err, out)
		}
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
		}
	}
}

// runUntilOutput runs a command that never exits, and stops it once it has
// printed something.
func (r *docRunner) runUntilOutput(text string) {
	r.Helper()
	ctx, cancel := context.WithTimeout(r.Context(), commandTimeout)
	defer cancel()
	cmd := r.shellCommand(ctx, text)
	stdout, err := cmd.StdoutPipe()
	require.NoError(r, err)
	require.NoError(r, cmd.Start())

	first := make([]byte, 4096)
	n, err := stdout.Read(first)
	cancel()
	_ = cmd.Wait() // canceled above
	if err != nil {
		r.Errorf("the command printed nothing: %v", err)
	}
	if bytes.HasPrefix(first[:n], []byte("null\n")) {
		r.Error("jq printed null: the field does not exist")
	}
	r.Logf("%s", first[:n])
}

// startServer runs a "parallax serve" command in the background, in place of
// the previous one, and waits until it is ready. It runs until stopServer is
// called.
func (r *docRunner) startServer(text string) {
	r.Helper()
	r.stopServer()
	r.serverLog.Reset()
	var err error
	r.server, err = process.Start(process.Spec{
		Path: "bash", Args: []string{"-c", "cd " + r.dir + "\nexec " + strings.TrimSpace(text)},
		Env: r.environ, Stderr: &r.serverLog,
	})
	require.NoError(r, err)

	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for timeout := time.After(commandTimeout); !r.isServerReady(); {
		select {
		case <-tick.C:
		case <-r.server.Done():
			r.Fatalf("parallax serve: %s\n%s", r.server.State(), &r.serverLog)
		case <-timeout:
			r.stopServer()
			r.Fatalf("parallax serve is not ready:\n%s", &r.serverLog)
		}
	}
}

// isServerReady queries /readyz at the admin address, which is the same for
// every server that the documents start.
func (r *docRunner) isServerReady() bool {
	response, err := http.Get(loopback.URL("http", r.ip, adminPort) + "/readyz")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// stopServer stops the running "parallax serve", if any, and checks that it
// shut down cleanly.
func (r *docRunner) stopServer() {
	if r.server == nil {
		return
	}
	if err := r.server.Terminate(commandTimeout); err != nil || r.server.ExitCode() != 0 {
		r.Errorf("parallax serve: %s %v\n%s", r.server.State(), err, &r.serverLog)
	}
	if err := testutil.CheckNoCrash(r.serverLog.Bytes()); err != nil {
		r.Error(err)
	}
	r.server = nil
}
