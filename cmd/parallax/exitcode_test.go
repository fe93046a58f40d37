package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// exitCodeMain implements the script command "exitcode N COMMAND [ARG...]". It
// runs COMMAND and fails if that crashes or exits with a code other than N. The
// "!" prefix of testscript is not enough, because it accepts any nonzero code.
func exitCodeMain() {
	want, err := strconv.Atoi(os.Args[1])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}

	var stderr bytes.Buffer
	cmd := exec.Command(os.Args[2], os.Args[3:]...)
	cmd.Stdout = os.Stdout
	cmd.Stderr = io.MultiWriter(os.Stderr, &stderr)
	runErr := cmd.Run()
	if err := testutil.CheckNoCrash(stderr.Bytes()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}

	got := 0
	if exitErr, ok := errors.AsType[*exec.ExitError](runErr); ok {
		got = exitErr.ExitCode()
	} else if runErr != nil {
		got = -1
	}
	if got != want {
		fmt.Fprintf(os.Stderr, "exit code %d, want %d (%v)\n", got, want, runErr)
		os.Exit(1)
	}
}
