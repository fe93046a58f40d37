# The deb and the rpm. "make packages" sets the variables, and builds the files in bin.
name: parallax
version: ${VERSION}
arch: ${ARCH}
section: admin
maintainer: The Parallax authors <etcd-parallax@users.noreply.github.com>
homepage: https://github.com/etcd-parallax/parallax
license: Apache-2.0
description: |-
  Consistency monitor and proxy for etcd
  Parallax detects etcd members whose data has diverged, moves clients away from
  them, and repairs them.

# The time, the host and every mode are fixed to keep the packages reproducible.
mtime: 2000-01-01T00:00:00Z
rpm:
  buildhost: localhost

contents:
  - src: bin/parallax-linux-${ARCH}
    dst: /usr/bin/parallax
    expand: true
    file_info: {mode: 0755}
  - src: deploy/systemd/*.{service,timer}
    dst: /usr/lib/systemd/system/
    file_info: {mode: 0644}

  # postinstall.sh copies the example to /etc/parallax. If it were a conffile, dpkg would offer to
  # replace the operator's file whenever the example changes, and would do so with --force-confnew.
  - dst: /usr/share/parallax
    type: dir
    file_info: {mode: 0755}
  - src: deploy/systemd/parallax.yaml
    dst: /usr/share/parallax/parallax.yaml
    file_info: {mode: 0644}

  - src: deploy/prometheus/*.rules.yaml
    dst: /usr/share/parallax/
    file_info: {mode: 0644}

  - src: deploy/packages/needrestart.conf
    dst: /etc/needrestart/conf.d/parallax.conf
    type: config|noreplace
    file_info: {mode: 0644}

  - src: bin/completions/bash
    dst: /usr/share/bash-completion/completions/parallax
    file_info: {mode: 0644}
  - src: bin/completions/fish
    dst: /usr/share/fish/vendor_completions.d/parallax.fish
    file_info: {mode: 0644}
  - src: bin/completions/zsh
    dst: /usr/share/zsh/vendor-completions/_parallax
    packager: deb
    file_info: {mode: 0644}
  - src: bin/completions/zsh
    dst: /usr/share/zsh/site-functions/_parallax
    packager: rpm
    file_info: {mode: 0644}

  - src: LICENSE
    dst: /usr/share/doc/parallax/copyright
    packager: deb
    file_info: {mode: 0644}
  - dst: /usr/share/licenses/parallax
    type: dir
    packager: rpm
    file_info: {mode: 0755}
  - src: LICENSE
    dst: /usr/share/licenses/parallax/LICENSE
    type: license
    file_info: {mode: 0644}

# Both formats share the scripts. As the first argument, dpkg passes the action, and rpm passes the
# number of versions that will remain installed.
scripts:
  postinstall: deploy/packages/postinstall.sh
  preremove: deploy/packages/preremove.sh
  postremove: deploy/packages/postremove.sh

overrides:
  deb:
    recommends: [procps] # "systemctl reload parallax" runs /bin/kill
