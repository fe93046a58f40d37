package command

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/server"
)

// The commands print each other's command lines. Whichever flags the operator has passed to
// one command, the printed command must define all the flags that it repeats.
func TestCommandLine_RepeatsOnlyFlagsThatTargetDefines(t *testing.T) {
	stderr := server.NewAsyncWriter(io.Discard)
	defer stderr.Close(time.Second)
	root := newRoot(etcdclient.System{}, io.Discard, io.Discard, stderr)

	commands := map[string]*pflag.FlagSet{}
	for _, name := range []string{
		"check", "check-snapshot", "repair remove", "repair rejoin", "repair undo", "repair lost-writes",
	} {
		cmd, _, err := root.Find(strings.Fields(name))
		require.NoError(t, err)
		cmd.Flags().VisitAll(func(f *pflag.Flag) { f.Changed = true })
		commands[name] = cmd.Flags()
	}

	for source, passed := range commands {
		for name, defined := range commands {
			line := (&etcdclient.Target{Flags: passed}).CommandLine(name)
			if !strings.Contains(line, " --max-memory=") {
				t.Errorf("%s prints a command without its memory limit: %s", source, line)
			}
			for _, argument := range strings.Split(line, " --")[1:] {
				if flag, _, _ := strings.Cut(argument, "="); defined.Lookup(flag) == nil {
					t.Errorf("%s passes --%s to %s, which does not define it", source, flag, name)
				}
			}
		}
	}
}
