#!/bin/sh
# Clients may depend on the service, so this script never starts or restarts it.
set -eu

config=/etc/parallax/parallax.yaml
# Keep a dangling link too, because its target may not be mounted yet.
if [ ! -e "$config" ] && [ ! -L "$config" ]; then
	install -D -m 0644 /usr/share/parallax/parallax.yaml "$config"
fi

if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi
