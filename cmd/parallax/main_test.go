package main

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// leakCheckingM runs the tests and then checks for leaked goroutines. It
// replaces goleak.VerifyTestMain, which cannot be combined with testscript.Main
// because both exit the process.
type leakCheckingM struct{ m *testing.M }

func (l leakCheckingM) Run() int {
	code := l.m.Run()
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	return code
}

func TestMain(m *testing.M) {
	// If the test binary is invoked under one of these names, it runs the
	// corresponding function instead of the tests.
	testscript.Main(leakCheckingM{m}, map[string]func(){
		"parallax": main,
		"exitcode": exitCodeMain,
	})
}

func TestScripts(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata/script",
		RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			// By default the race detector delays each exit by one second.
			env.Setenv("GORACE", "atexit_sleep_ms=0")
			env.Setenv(testutil.IsolatedEnv, "1")

			// "config print" loads the certificates that a script's configuration names.
			ca := testutil.NewCA(filepath.Join(env.WorkDir, "pki"))
			ca.Issue("server")
			ca.Issue("client", testutil.WithCommonName("kube-apiserver-etcd-client"))
			return nil
		},
	})
}
