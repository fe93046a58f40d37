#!/bin/bash
# Boots systemd in new namespaces, and prints its PID. When standard input is
# closed, it kills systemd and removes the cgroups. That also happens if the
# test that started this script crashes or times out.
set -euo pipefail
shopt -s nullglob

cgroups=()

# create_cgroups creates a cgroup in each mounted hierarchy. The new cgroups are children of the
# caller's, so the caller's resource limits still apply.
create_cgroups() {
	local controllers path hierarchy cgroup
	while IFS=: read -r _ controllers path; do
		hierarchy=/sys/fs/cgroup/${controllers#name=}
		if [[ -z $controllers && -d /sys/fs/cgroup/unified ]]; then
			hierarchy=/sys/fs/cgroup/unified
		fi
		[[ -e $hierarchy/cgroup.procs ]] || continue
		cgroup=$hierarchy$path/parallax-systemd-$$
		mkdir "$cgroup"
		cgroups+=("$hierarchy:$cgroup")
		if [[ $controllers == cpuset ]]; then
			for file in cpuset.{cpus,mems}; do cat "$cgroup/../$file" >"$cgroup/$file"; done
		fi
	done </proc/self/cgroup
}

remove_cgroups() {
	for entry in "${cgroups[@]}"; do find "${entry#*:}" -type d -delete; done
}

# mount_root assembles the root file system in the current directory. Only /usr is shared with the
# host, under an overlay that keeps changes in memory, so that a test can install a package.
mount_root() {
	mkdir -p dev/pts etc/systemd/system host proc root run sys tmp usr var/{lib,log,tmp}
	chmod 1777 tmp var/tmp
	ln -s ../run var/run
	cp -a /bin /sbin /lib* . # symbolic links into /usr
	mkdir -p .usr/{upper,work}
	mount -t overlay -o lowerdir=/usr,upperdir=.usr/upper,workdir=.usr/work overlay usr
	# Hide what the host has installed, and the units that it starts at boot.
	for dir in usr/local usr/lib/systemd/{system-generators,system/*.wants}; do
		mount -t tmpfs -o mode=755 tmpfs "$dir"
	done
	ln -s ../systemd-journald.service usr/lib/systemd/system/sysinit.target.wants
	ln -s /dev/null etc/systemd/system/systemd-journald-audit.socket

	cp -a /etc/{alternatives,ld.so.cache,os-release} etc
	echo root:x:0:0::/root:/bin/bash >etc/passwd
	echo root:x:0: >etc/group
	echo 127.0.0.1 localhost >etc/hosts
	touch etc/{machine-id,resolv.conf}

	mount -t tmpfs -o mode=755 tmpfs dev
	cp -a /dev/{null,zero,full,random,urandom,tty} dev
	ln -s null dev/kmsg
	ln -s pts/ptmx dev/ptmx
	mount -t proc proc proc
	mount --bind -o ro proc/sys proc/sys
	mount -t sysfs -o ro sysfs sys
	mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
	for entry in "${cgroups[@]}"; do mount --mkdir --bind "${entry#*:}" ".${entry%%:*}"; done
	# With cgroup v1, make the directory read-only. Otherwise systemd would create hierarchies for
	# unused controllers, which affects the host.
	[[ -e sys/fs/cgroup/cgroup.procs ]] || mount -o remount,ro sys/fs/cgroup
}

# init is PID 1 of the new namespaces.
init() {
	local pid
	read -r pid _ </proc/self/stat # our PID on the host, whose /proc is still mounted
	umask 022
	mount -t tmpfs -o mode=755 tmpfs /tmp
	cd /tmp
	mount_root
	pivot_root . host
	umount -l /host
	mount --make-rshared /
	echo "$pid"
	exec env -i container=other setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog \
		/usr/lib/systemd/systemd --unit=multi-user.target SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1 >&2
}

boot() {
	for entry in "${cgroups[@]}"; do echo $BASHPID >"${entry#*:}/cgroup.procs"; done
	exec unshare --mount --pid --net --uts --ipc --cgroup --fork bash -euO nullglob \
		-c "$(declare -p cgroups; declare -f mount_root init); init" </dev/null
}

trap '' PIPE # still clean up if the test has exited and closed our output
trap remove_cgroups EXIT
create_cgroups
exec 3< <(boot)
if read -r pid <&3; then
	echo "$pid" || true
	cat >/dev/null
	# Killing PID 1 kills every process in its namespace. Check the cgroup first, because the PID
	# may have been reused if systemd has crashed.
	if grep -qs "/parallax-systemd-$$" "/proc/$pid/cgroup"; then kill -KILL "$pid"; fi
fi
wait $! || true
