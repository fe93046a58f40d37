package launch

import (
	"io/fs"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestEtcdSettings_ReadsEveryFormThatEtcdAccepts(t *testing.T) {
	p := Process{
		Args: strings.Fields("etcd --debug --name=old --name cp1 -data-dir=/data --force-new-cluster"),
		Env:  map[string]string{"ETCD_INITIAL_CLUSTER": "a=http://a", "ETCD_WAL_DIR": "", "HOME": "/"},
	}
	assert.Equal(t, map[string]string{
		"debug": "true", "name": "cp1", "data-dir": "/data", "force-new-cluster": "true",
		"initial-cluster": "a=http://a",
	}, p.EtcdSettings())
}

func TestParseContainer_ExpandsVariablesLikeKubelet(t *testing.T) {
	p, err := ParseContainer([]byte(`
spec:
  containers:
  - command: [etcd, $(DIR), $$(DIR), $(IP), $(UNDEFINED), $DIR]
    env:
    - {name: ROOT, value: /data}
    - {name: DIR, value: $(ROOT)/etcd}
    - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
`), "etcd")
	require.NoError(t, err)
	assert.Equal(t, []string{"etcd", "/data/etcd", "$(DIR)", "$(IP)", "$(UNDEFINED)", "$DIR"}, p.Args)
}

func TestParseContainer_SplitsScriptOfShell(t *testing.T) {
	p, err := ParseContainer([]byte(`
spec:
  containers:
  - command: [sh, -ec]
    args:
    - |
      export ETCD_NAME=a # it's not --name=b
      exec etcd --data-dir="/my data" \
        --wal-dir '/wal#1'
`), "etcd")
	require.NoError(t, err)
	want := map[string]string{"name": "a", "data-dir": "/my data", "wal-dir": "/wal#1"}
	assert.Subset(t, p.EtcdSettings(), want)
}

func TestParseEnvFile_FollowsSystemd(t *testing.T) {
	const file = "A=old\n#A=comment\n  A = new \r\n; A=comment\nexport A=ignored\n" +
		"B=\"one\nA=two \\\"three\\\"\"\nC='$x \\'\nD=one\\\ntwo\nE=/data # kept\nF=\n"
	assert.Equal(t, map[string]string{
		"A": "new", "B": "one\nA=two \"three\"", "C": `$x \`, "D": "onetwo", "E": "/data # kept", "F": "",
	}, ParseEnvFile([]byte(file)))
}

func TestParseUnit_FailsIfEnvironmentFileIsUnreadable(t *testing.T) {
	_, err := ParseUnit("EnvironmentFile=-/env", func(string) ([]byte, error) { return nil, fs.ErrPermission })
	assert.ErrorIs(t, err, fs.ErrPermission)
}
