package host

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
)

const (
	// unitStartDelay is how long systemd may take to start etcd's process.
	unitStartDelay = 20 * time.Second

	unitProperties = "LoadState,ActiveState,ControlGroup,FragmentPath,DropInPaths,ExecStart,Environment," +
		"EnvironmentFiles,WorkingDirectory"

	// flagsVariable is the environment variable through which Parallax's drop-in
	// passes temporary flags to etcd. Passing them in a variable keeps them
	// distinguishable from the unit's own flags in systemd's output.
	flagsVariable = "PARALLAX_REPAIR_FLAGS"
)

var (
	unitNamePattern = regexp.MustCompile(`^\w[\w:.@-]*$`)

	errNoEtcd = errors.New("found neither a kubeadm manifest nor a systemd unit for etcd on this host")
	errMasked = errors.New("etcd's unit is masked")
)

// A systemdUnit is the [service] for an etcd that systemd runs.
//
// All changes are made through one drop-in, which either keeps etcd from
// starting or changes its flags. The unit is never disabled or masked, so there
// is no earlier state to remember. The drop-in is in /etc so that it also
// applies after a reboot.
type systemdUnit struct {
	etcdConfig
	sys        OS
	name       string
	properties map[string][]string

	// execStart is etcd's command as it is written in the unit's own files.
	// Parallax's drop-in repeats it and appends the temporary flags.
	execStart string
	// etcdConfigFile is the path of etcd's --config-file, or empty if it has none.
	etcdConfigFile       string
	etcdConfigFileValues map[string]any
}

func loadUnit(ctx context.Context, sys OS, name string) (service, error) {
	if !unitNamePattern.MatchString(name) {
		return nil, fmt.Errorf("%q is not a valid unit name", name)
	}
	u := &systemdUnit{sys: sys, name: strings.TrimSuffix(name, ".service") + ".service"}
	var err error
	u.properties, err = readUnitProperties(ctx, sys, u.name)
	if errors.Is(err, exec.ErrNotFound) || u.property("LoadState") == "not-found" {
		return nil, fmt.Errorf("%w (looked for %s/etcd.yaml and %s). Run the command on the member's host, "+
			"and pass --unit if the unit has another name", errNoEtcd, manifestDir, u.name)
	}
	if err != nil {
		return nil, err
	}

	switch dropIn, err := readFile(sys, u.dropInPath()); {
	case ignoreNotExist(err) != nil:
		return nil, err
	case strings.Contains(string(dropIn), u.blockStartDirective()):
		u.repairModification = configHeld
	case err == nil:
		u.repairModification = configTemporary
	}
	return u, u.readConfig()
}

// readUnitProperties returns the properties of a unit. Some have more than one
// value.
func readUnitProperties(ctx context.Context, sys OS, name string) (map[string][]string, error) {
	output, err := sys.Run(ctx, "systemctl", "show", name, "--property="+unitProperties)
	properties := map[string][]string{}
	for line := range strings.Lines(output) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		properties[key] = append(properties[key], value)
	}
	return properties, err
}

func (u *systemdUnit) property(name string) string { return strings.Join(u.properties[name], " ") }

func (u *systemdUnit) isInactive() bool {
	return u.property("ActiveState") == "inactive" || u.property("ActiveState") == "failed"
}

func (u *systemdUnit) dropInDir() string { return "/etc/systemd/system/" + u.name + ".d" }

// dropInPath returns the path of the drop-in through which Parallax changes the
// unit. Its name sorts last, because later drop-ins override earlier ones.
func (u *systemdUnit) dropInPath() string { return u.dropInDir() + "/zz-parallax-repair.conf" }

// temporaryEtcdConfigPath returns the path of the modified copy of etcd's
// configuration file, and atomicWriteTempPath the path at which a file is
// written before it is renamed into place. Both are in the drop-in directory,
// but systemd ignores them, because they do not end in ".conf".
func (u *systemdUnit) temporaryEtcdConfigPath() string {
	return u.dropInDir() + "/parallax-repair.yaml"
}
func (u *systemdUnit) atomicWriteTempPath() string { return u.dropInDir() + "/parallax-repair.tmp" }

// blockStartDirective returns the line of the drop-in that keeps etcd stopped.
// It makes every attempt to start the unit fail while the drop-in exists,
// whether the attempt comes from a boot, a dependency or a package upgrade.
func (u *systemdUnit) blockStartDirective() string { return "AssertPathExists=!" + u.dropInPath() }

func (u *systemdUnit) config() *etcdConfig { return &u.etcdConfig }

func (u *systemdUnit) systemctl(ctx context.Context, args ...string) error {
	_, err := u.sys.Run(ctx, "systemctl", args...)
	return err
}

func (u *systemdUnit) checkControl(_ context.Context, data *dataDirInventory) error {
	inUse, err := data.isInUse()
	if err != nil {
		return err
	}
	if u.isInactive() {
		if inUse {
			return fmt.Errorf("%w: %s is not running, but %s is in use. If another unit runs this member, pass --unit",
				errOtherEtcd, u.name, data.livePaths.databasePath())
		}
		return nil
	}
	if u.manualReason == "" && u.dataDir == filepath.Dir(data.livePaths.memberDir) {
		return nil
	}

	// The unit's configuration does not prove that it uses this data, and a host
	// can run members of two clusters. Accept the unit only if Parallax's drop-in
	// already keeps it from starting, or if one of its processes has the database
	// open.
	if u.repairModification == configHeld || u.hasFileOpen(data.livePaths.databasePath()) {
		return nil
	}
	return fmt.Errorf("%w: no process of %s has %s open. If another unit runs this member, pass --unit. If this "+
		"one does, for example in a container, run \"systemctl stop %[2]s\", and then this command again",
		errOtherEtcd, u.name, data.livePaths.databasePath())
}

// hasFileOpen reports whether a process of the unit is seen to have a file
// open. It ignores errors, because processes and descriptors disappear at any
// time.
func (u *systemdUnit) hasFileOpen(path string) bool {
	file, err := u.sys.Stat(path)
	if err != nil || u.property("ControlGroup") == "" {
		return false
	}
	processes, _ := u.sys.ReadDir("/proc")
	for _, process := range processes {
		dir := filepath.Join("/proc", process.Name())
		cgroups, _ := readFile(u.sys, dir+"/cgroup")
		if !strings.Contains(string(cgroups), ":"+u.property("ControlGroup")+"\n") {
			continue
		}
		descriptors, _ := u.sys.ReadDir(dir + "/fd")
		for _, descriptor := range descriptors {
			if open, err := u.sys.Stat(dir + "/fd/" + descriptor.Name()); err == nil && os.SameFile(open, file) {
				return true
			}
		}
	}
	return false
}

func (u *systemdUnit) isStopped(context.Context) (bool, error) {
	return u.repairModification == configHeld && u.isInactive(), nil
}

// planKeepStopped returns the change that stops the unit and keeps it from
// starting. It does not use the client URLs of the other members.
func (u *systemdUnit) planKeepStopped([]string) (stopAndKeepStopped plannedChange) {
	description := fmt.Sprintf("Stop %s. To keep it from starting again, write %s.", u.name, u.dropInPath())
	if u.repairModification == configHeld {
		description = fmt.Sprintf("Make sure that %s has stopped.", u.name)
	}
	return plannedChange{description, func(ctx context.Context) error {
		if err := u.writeDropIn(ctx, "[Unit]", u.blockStartDirective()); err != nil {
			return err
		}
		return u.systemctl(ctx, "stop", u.name)
	}}
}

func (u *systemdUnit) writeDropIn(ctx context.Context, lines ...string) error {
	content := "# Written by \"parallax repair\", which also removes this file.\n" + strings.Join(lines, "\n") + "\n"
	if err := u.sys.Mkdir(u.dropInDir(), nil); err != nil {
		return err
	}
	if err := replaceFile(u.sys, u.dropInPath(), u.atomicWriteTempPath(), content, nil); err != nil {
		return err
	}
	return u.systemctl(ctx, "daemon-reload")
}

func (u *systemdUnit) start(settingOverrides etcdSettings) (startEtcd plannedChange, err error) {
	if u.property("LoadState") == "masked" {
		return plannedChange{}, fmt.Errorf("%w. Run \"systemctl unmask %s\", or reboot without the kernel option "+
			"systemd.mask, and run this command again", errMasked, u.name)
	}
	description := fmt.Sprintf("Remove %s, and start %s.", u.dropInPath(), u.name)
	configure := u.removeDropIn
	if len(settingOverrides) > 0 {
		where := u.dropInPath()
		if u.etcdConfigFile != "" {
			where += fmt.Sprintf(" and %s (a copy of %s)", u.temporaryEtcdConfigPath(), u.etcdConfigFile)
		}
		description = fmt.Sprintf("Write %s, to change %s, and start %s. Once etcd runs, Parallax undoes this "+
			"without a restart.", where, settingOverrides.formatFlagNames(), u.name)
		configure = func(ctx context.Context) error { return u.overrideSettings(ctx, settingOverrides) }
	}
	return plannedChange{description, func(ctx context.Context) error {
		if err := configure(ctx); err != nil {
			return err
		}
		// Do not wait for the start job, because etcd does not notify systemd that
		// it is ready until it has a leader.
		return u.systemctl(ctx, "start", "--no-block", u.name)
	}}, nil
}

// overrideSettings writes Parallax's drop-in for the unit, in place of any
// earlier one, so that etcd next starts with the given settings changed.
func (u *systemdUnit) overrideSettings(ctx context.Context, changed etcdSettings) error {
	if u.etcdConfigFile != "" {
		if err := u.writeTemporaryEtcdConfig(changed); err != nil {
			return err
		}
		changed = etcdSettings{"config-file": u.temporaryEtcdConfigPath()}
	}
	var variables []string
	for _, name := range changed.flagNames() {
		variables = append(variables, envVarForFlag(name))
	}
	// Append the changed flags to the original command. They override the
	// original ones, because etcd uses the last occurrence of a flag.
	return u.writeDropIn(ctx,
		"[Service]",
		"TimeoutStartSec=infinity", // receiving the leader's snapshot can take long
		"UnsetEnvironment="+strings.Join(variables, " "),
		`Environment="`+flagsVariable+"="+strings.Join(changed.commandLineArgs(), " ")+`"`,
		"ExecStart=",
		"ExecStart="+u.execStart+" $"+flagsVariable,
	)
}

func (u *systemdUnit) writeTemporaryEtcdConfig(changed etcdSettings) error {
	values := map[string]any{}
	maps.Copy(values, u.etcdConfigFileValues)
	for name, value := range changed {
		values[name] = value
		if _, isBool := u.etcdConfigFileValues[name].(bool); isBool {
			values[name] = isTrue(value)
		}
	}
	content, err := yaml.Marshal(values)
	if err != nil {
		return err
	}
	original, err := u.sys.Stat(u.etcdConfigFile)
	if err != nil {
		return err
	}
	return replaceFile(u.sys, u.temporaryEtcdConfigPath(), u.atomicWriteTempPath(), string(content), original)
}

func (u *systemdUnit) hasFailed(ctx context.Context, elapsedDowntime time.Duration) (bool, error) {
	properties, err := readUnitProperties(ctx, u.sys, u.name)
	// Ignore the state "failed" during the first second, because systemd keeps
	// reporting an earlier failure until it has run the start job.
	isFailed := elapsedDowntime > time.Second && slices.Contains(properties["ActiveState"], "failed")
	return isFailed || elapsedDowntime > unitStartDelay, err
}

func (u *systemdUnit) logCommand() string { return "journalctl -u " + u.name + " -n 50" }

func (u *systemdUnit) planUndoChanges() (restoreOriginalUnit plannedChange) {
	return plannedChange{fmt.Sprintf("Remove %s. This does not restart etcd.", u.dropInPath()), u.removeDropIn}
}

func (u *systemdUnit) restoreRestartsEtcd() bool { return false }

func (u *systemdUnit) removeDropIn(ctx context.Context) error {
	if err := u.sys.Remove(u.dropInPath()); err != nil {
		return err
	}
	if err := u.systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	return u.removeTemporaryFiles()
}

func (u *systemdUnit) removeLeftovers(ctx context.Context) error {
	if strings.Contains(u.property("ExecStart"), flagsVariable) {
		// An earlier run deleted the drop-in, but systemd still has it loaded.
		// Repeat the removal, which reloads systemd's configuration.
		return u.removeDropIn(ctx)
	}
	return u.removeTemporaryFiles()
}

func (u *systemdUnit) removeTemporaryFiles() error {
	return removeFilesAndEmptyDir(u.sys, u.dropInDir(), u.temporaryEtcdConfigPath(), u.atomicWriteTempPath())
}
