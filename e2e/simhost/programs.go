package simhost

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/cluster"
)

// socketPath is where a host receives the command lines of its fake programs.
const socketPath = "/run/simhost.sock"

// logLines is the number of lines that journalctl and "crictl logs" print.
const logLines = 20

// A result is the outcome of a fake program.
type result struct {
	Stdout, Stderr string
	ExitCode       int
}

// resultOf returns the result of a command that prints nothing on success.
func resultOf(err error) result {
	if err != nil {
		return result{Stderr: err.Error() + "\n", ExitCode: 1}
	}
	return result{}
}

// RunFakeProgram acts as systemctl, journalctl or crictl and exits, if the
// process was started under one of those names. Otherwise it returns.
func RunFakeProgram() {
	name := filepath.Base(os.Args[0])
	if !slices.Contains([]string{"systemctl", "journalctl", "crictl"}, name) {
		return
	}
	r, err := forward(append([]string{name}, os.Args[1:]...))
	if err != nil {
		r = resultOf(err)
	}
	fmt.Print(r.Stdout)
	fmt.Fprint(os.Stderr, r.Stderr)
	os.Exit(r.ExitCode)
}

// forward sends a command line to the host on which this process runs.
func forward(command []string) (r result, err error) {
	conn, err := net.Dial("unix", socketPath)
	if err != nil {
		return r, err
	}
	defer conn.Close()
	if err := json.NewEncoder(conn).Encode(command); err != nil {
		return r, err
	}
	err = json.NewDecoder(conn).Decode(&r)
	return r, err
}

// serveFakePrograms handles command lines until the listener is closed.
func (h *Host) serveFakePrograms(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		// Either direction fails if the program has been interrupted.
		var command []string
		if err := json.NewDecoder(conn).Decode(&command); err == nil {
			_ = json.NewEncoder(conn).Encode(h.runProgram(command[0], parseArgs(command[1:])))
		}
		_ = conn.Close()
	}
}

func (h *Host) runProgram(name string, args arguments) result {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case name == "journalctl" && h.platform == Systemd:
		return h.etcdLog()
	case name == "journalctl":
		return result{Stdout: "-- No entries --\n"}
	case len(args.operands) == 0:
		return resultOf(fmt.Errorf("the simulated %s needs a subcommand", name))
	case name == "systemctl":
		return h.systemctl(args)
	default:
		return h.crictl(args)
	}
}

func (h *Host) etcdLog() result {
	if h.Member == nil {
		return result{}
	}
	return result{Stdout: cluster.TailLog(h.Member.LogPath, logLines) + "\n"}
}

// arguments is a parsed command line.
type arguments struct {
	operands []string
	options  map[string][]string // by name, including the dashes
}

// optionsWithValue lists the options whose value may be a separate argument.
var optionsWithValue = []string{
	"-p", "--property", "-o", "--output", "--state", "--namespace", "--label", "--name", "--tail", "--timeout",
}

func parseArgs(words []string) arguments {
	args := arguments{options: map[string][]string{}}
	for i := 0; i < len(words); i++ {
		if !strings.HasPrefix(words[i], "-") {
			args.operands = append(args.operands, words[i])
			continue
		}
		name, value, hasValue := strings.Cut(words[i], "=")
		if !hasValue && slices.Contains(optionsWithValue, name) && i+1 < len(words) {
			i++
			value = words[i]
		}
		args.options[name] = append(args.options[name], value)
	}
	return args
}

// values returns the values of an option that has the given names.
func (a arguments) values(names ...string) (values []string) {
	for _, name := range names {
		values = append(values, a.options[name]...)
	}
	return values
}

func (a arguments) has(names ...string) bool { return len(a.values(names...)) > 0 }
