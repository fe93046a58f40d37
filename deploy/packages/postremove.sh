#!/bin/sh
# Even a purge keeps the state, the divergence log and the files of a repair, which can hold the
# only copy of lost writes. It also keeps parallax.yaml, which a container or a copy that was installed
# by hand may still use.
set -eu

case $1 in
remove | 0)
	if [ -d /run/systemd/system ]; then
		systemctl daemon-reload || true
		# A failed unit would stay in "systemctl --failed" without its file.
		systemctl reset-failed parallax.service parallax-check.service parallax-check-backup.service \
			2>/dev/null || true
	fi
	;;
esac
