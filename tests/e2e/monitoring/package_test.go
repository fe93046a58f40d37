package monitoring

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

const (
	configPath = "/etc/parallax/parallax.yaml"
	packageDir = "tests/bin/packages"

	installPackage = "dpkg -i parallax_*.deb"
)

var buildPackages = sync.OnceValues(func() ([]byte, error) {
	if err := os.MkdirAll(repoRoot+"/"+packageDir, 0o755); err != nil {
		return nil, err
	}
	return exec.Command("make", "-C", repoRoot, "packages", "VERSION=v1.0.0-rc.1",
		"RELEASE_PLATFORMS=linux-"+runtime.GOARCH, "PACKAGE_DIR="+packageDir).CombinedOutput()
})

// copyPackages puts the deb and the rpm in root's home directory.
func (h *host) copyPackages(t *testing.T) {
	testutil.RequireProgram(t, "make")
	testutil.RequireProgram(t, "dpkg")
	out, err := buildPackages()
	require.NoError(t, err, "%s", out)
	h.installAll(t, repoRoot+"/"+packageDir, "/root")
}

// property returns a property of parallax.service.
func (h *host) property(t *testing.T, name string) string {
	t.Helper()
	return h.Run(t, "systemctl show --value parallax --property="+name)
}

func (h *host) requireRemovalIsRefused(t *testing.T, statePattern string) {
	t.Helper()
	for _, action := range []string{"--remove", "--purge"} {
		out, err := h.Try(t, "dpkg "+action+" parallax")
		require.Error(t, err, out)
		assert.Regexp(t, "parallax.service is "+statePattern, out)
		assert.Equal(t, "installed", h.Run(t, "dpkg-query -Wf '${db:Status-Status}' parallax"))
		assert.Empty(t, h.Run(t, "dpkg --audit; dpkg --verify parallax"))
		h.Run(t, "systemctl is-enabled parallax; test -f "+configPath)
	}
	h.Run(t, "echo parallax install | dpkg --set-selections") // as in docs/install.md
	assert.Equal(t, "install", h.Run(t, "dpkg-query -Wf '${db:Status-Want}' parallax"))
}

// buildNextDeb derives the final release from the release candidate, with another example and unit.
const buildNextDeb = `dpkg-deb --raw-extract parallax_*.deb next
	sed -i 's/^Version: .*/Version: 1.0.0/' next/DEBIAN/control
	sed -i 's/^Description=.*/Description=next/' next/usr/lib/systemd/system/parallax.service
	echo '# next' >>"$(find next -name parallax.yaml)"
	rm next/DEBIAN/md5sums
	dpkg-deb -Znone --build next`

// apiServerManifest lets Parallax detect etcd, as on a control plane node.
const apiServerManifest = `spec:
  containers:
  - command:
    - kube-apiserver
    - --etcd-servers=https://10.0.0.1:2379
    - --etcd-cafile=/etc/kubernetes/pki/ca.crt
    - --etcd-certfile=/etc/kubernetes/pki/client.crt
    - --etcd-keyfile=/etc/kubernetes/pki/client.key
`

func TestDeb_LeavesServiceAndDataToOperator(t *testing.T) {
	t.Parallel()
	h := bootHost(t)
	h.copyPackages(t)
	h.WriteFile(t, "/etc/kubernetes/manifests/kube-apiserver.yaml", apiServerManifest)
	h.Run(t, "cp -r /etc/etcd/pki /etc/kubernetes/")
	const listUnitsAndLinks = `systemctl list-units --all --no-legend 'parallax*'; find /etc/systemd -name 'parallax*'`

	t.Log("Installing starts and enables nothing")
	h.Run(t, installPackage)
	assert.Empty(t, h.Run(t, listUnitsAndLinks))
	h.Run(t, ". /usr/share/bash-completion/completions/parallax; complete -p parallax")

	t.Log("The observer and the timers work with the shipped file")
	h.Run(t, "cmp deploy/systemd/parallax.yaml "+configPath)
	h.Run(t, "systemctl enable --now parallax parallax-check.timer parallax-check-backup.timer")
	h.Run(t, "systemctl start parallax-check parallax-check-backup")
	h.WaitFor(t, "parallax status | grep -w CONSISTENT")

	t.Log("An upgrade and a downgrade touch neither the service nor the configuration")
	invocation := h.property(t, "InvocationID")
	h.Run(t, "echo 'cluster-name: edited' >>"+configPath+"; cp -r /etc/parallax edited; "+buildNextDeb)
	h.Run(t, "dpkg -i --refuse-downgrade next.deb") // a prompt would fail, because there is no input
	assert.Equal(t, "next", h.property(t, "Description"), "systemd must have reloaded the unit")
	h.Run(t, "dpkg -i --force-confnew parallax_*.deb; diff -r edited /etc/parallax")

	t.Log("The package cannot be removed while the service runs")
	h.requireRemovalIsRefused(t, "active")
	assert.Equal(t, invocation, h.property(t, "InvocationID"))
	h.Run(t, "systemctl is-active parallax-check.timer; systemctl is-enabled parallax-check.timer")

	t.Log("The removal leaves no timer, failed unit or link behind")
	h.Run(t, "rm "+backupPath)
	h.runCheck(t, "parallax-check-backup", "failed")
	h.Run(t, "systemctl stop parallax")
	h.WriteFile(t, "/etc/kubernetes/parallax-repair/endpoints", "https://10.0.0.1:2379\n")
	const listData = "cksum /var/{lib,log}/parallax/* /etc/kubernetes/parallax-repair/*"
	data := h.Run(t, listData)
	h.Run(t, "dpkg --remove parallax; test ! -e /usr/bin/parallax; diff -r edited /etc/parallax")
	assert.Empty(t, h.Run(t, listUnitsAndLinks))

	t.Log("A purge keeps the configuration and the data")
	h.Run(t, "dpkg --purge parallax; diff -r edited /etc/parallax")
	assert.Equal(t, data, h.Run(t, listData))

	t.Log("The scripts work without systemd, and keep an existing file")
	h.Run(t, `unshare --mount sh -ec 'mount -t tmpfs tmpfs /run; mount --bind /dev/null /usr/bin/systemctl
		`+installPackage+`; dpkg --purge parallax'`)
	h.Run(t, "diff -r edited /etc/parallax")
}

// The rpm is only inspected, because the machine runs Debian. The test runs its scripts with the
// arguments that rpm would pass, on the files of the deb.
func TestRPM_HasFilesAndScripts(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "rpm")
	h := bootHostWithoutEtcd(t)
	h.copyPackages(t)
	query := func(format string) string { return h.Run(t, "rpm -qp --queryformat '"+format+"' parallax-*.rpm") }

	assert.Equal(t, "parallax 1.0.0~rc.1", query("%{NAME} %{VERSION}"))
	assert.Equal(t, []string{
		"-rw-r--r-- root /etc/needrestart/conf.d/parallax.conf",
		"-rwxr-xr-x root /usr/bin/parallax",
		"-rw-r--r-- root /usr/lib/systemd/system/parallax-check-backup.service",
		"-rw-r--r-- root /usr/lib/systemd/system/parallax-check-backup.timer",
		"-rw-r--r-- root /usr/lib/systemd/system/parallax-check.service",
		"-rw-r--r-- root /usr/lib/systemd/system/parallax-check.timer",
		"-rw-r--r-- root /usr/lib/systemd/system/parallax.service",
		"-rw-r--r-- root /usr/share/bash-completion/completions/parallax",
		"-rw-r--r-- root /usr/share/fish/vendor_completions.d/parallax.fish",
		"drwxr-xr-x root /usr/share/licenses/parallax",
		"-rw-r--r-- root /usr/share/licenses/parallax/LICENSE",
		"drwxr-xr-x root /usr/share/parallax",
		"-rw-r--r-- root /usr/share/parallax/parallax-check.rules.yaml",
		"-rw-r--r-- root /usr/share/parallax/parallax.rules.yaml",
		"-rw-r--r-- root /usr/share/parallax/parallax.yaml",
		"-rw-r--r-- root /usr/share/zsh/site-functions/_parallax",
	}, strings.Split(query(`[%{FILEMODES:perms} %{FILEUSERNAME} %{FILENAMES}\n]`), "\n"))

	for _, script := range []string{"postin", "preun", "postun"} {
		h.WriteFile(t, "/root/"+script, query(fmt.Sprintf("%%{%s}", script)))
	}
	h.Run(t, "dpkg --unpack parallax_*.deb; sh postin 1; systemctl enable --now parallax")

	t.Log("An upgrade")
	invocation := h.property(t, "InvocationID")
	h.Run(t, "sh postin 2; sh preun 1; sh postun 1; systemctl is-enabled parallax")
	assert.Equal(t, invocation, h.property(t, "InvocationID"))

	t.Log("The final removal")
	_, err := h.Try(t, "sh preun 0")
	require.ErrorContains(t, err, "parallax.service is active")
	h.Run(t, "systemctl stop parallax; sh preun 0; sh postun 0")
	assert.Equal(t, "disabled", h.property(t, "UnitFileState"))
}
