#!/bin/sh
# Refuses the final removal while the service is in use, and otherwise disables the units.
set -eu

case $1 in
remove | 0) ;;
*) exit 0 ;; # an upgrade
esac

if [ -d /run/systemd/system ]; then
	# "systemctl is-active" would miss a service that is starting, or waiting to be restarted.
	state=$(systemctl show --property=ActiveState --value parallax.service)
	case $state in
	inactive | failed | "") ;; # in a chroot, systemctl prints no state
	*)
		cat >&2 <<EOF
Parallax was not removed, because parallax.service is $state.
If it is a proxy, first point its clients, such as kube-apiserver, back at etcd:
https://github.com/etcd-parallax/parallax/blob/main/docs/kubeadm.md#the-way-out
Then run "systemctl disable --now parallax", and remove the package again.
EOF
		exit 1
		;;
	esac
	systemctl stop parallax-check.timer parallax-check-backup.timer || true
fi

# This only deletes links, so it also works while systemd is not running.
if command -v systemctl >/dev/null; then
	systemctl --no-reload disable parallax.service parallax-check.timer parallax-check-backup.timer || true
fi
