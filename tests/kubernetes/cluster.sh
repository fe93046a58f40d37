#!/bin/bash
# Runs a real three-node kubeadm cluster with stacked etcd, without Docker.
#
#   cluster.sh DIR up                download what is missing, and create the cluster
#   cluster.sh DIR exec N CMD...     run a command as root on node N (1 to 3)
#   cluster.sh DIR halt N | boot N   cut the power of a node, or start it again
#   cluster.sh DIR down              remove the cluster, and keep the downloads
#   cluster.sh DIR guard             run "down" when standard input is closed
#   cluster.sh DIR check             fail if the host is missing a prerequisite
#
# Each node is systemd in its own mount, PID, network, UTS, IPC and cgroup
# namespaces. The nodes share a bridge in a namespace that has no route out.
# DIR/state/N/var is /var on node N.
#
# "up" takes the programs from the files KUBEADM, KUBE_APISERVER, CRICTL, CONTROL_PLANE_ETCD,
# WORKLOAD_ETCD (for the tests' Pods) and ETCDCTL, and all others from the directory KUBERNETES_BIN.
set -euo pipefail

[ $# -ge 2 ] || { sed -n '2,16s/^# \?//p' "$0" >&2; exit 2; }
self=$(realpath "$0")
dir=$(realpath -m "$1")
cache=$dir/cache state=$dir/state
name=kube-$(cksum <<<"$dir" | cut -d' ' -f1) # prefix of namespaces and cgroups
net=10.77.0 nodes="1 2 3"

log() { echo "[${SECONDS}s] $*" >&2; }
# put FILE writes standard input to FILE.
put() { install -D -m 644 /dev/stdin "$1"; }
# retry CMD... repeats a command for up to two minutes, until it succeeds.
retry() {
	local end=$((SECONDS + 120))
	until "$@" &>/dev/null; do
		((SECONDS < end)) || { "$@"; return; }
		sleep 0.5
	done
}

fail() {
	echo "error: $*" >&2
	exit 1
}

cmd_check() {
	[ "$(uname -sm)" = "Linux x86_64" ] || fail "the kubeadm cluster needs Linux on amd64"
	[ "$(id -u)" = 0 ] || fail "the kubeadm cluster needs root"
	[[ -d /sys/fs/cgroup/cpuacct && -w /sys/fs/cgroup/cpuacct ]] ||
		fail "the kubeadm cluster needs writable cgroups v1; boot with systemd.unified_cgroup_hierarchy=0"
	for program in apt-get dpkg go ip micromamba nsenter perl pgrep setsid unshare; do
		command -v $program >/dev/null ||
			fail "$program is not installed; the kubeadm cluster needs Debian with Go, iproute2, micromamba, perl and procps"
	done
	unshare --mount --net --pid --fork true || fail "the kubeadm cluster needs permission to create namespaces"
}

# get_debian builds a Debian root file system without changing the host. It unpacks mmdebstrap
# instead of installing it, uses private package lists, and disables the host's apt hooks.
# mmdebstrap runs in its own mount namespace, so it cannot leave mounts behind.
get_debian() (
	mkdir -p "$cache/apt/partial"
	cd "$cache/apt"
	printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success >../apt.conf
	apt=(apt-get -qq -c ../apt.conf -o Dir::State::lists="$PWD" -o Dir::Cache="$PWD" -o APT::Sandbox::User=root)
	"${apt[@]}" update
	"${apt[@]}" download mmdebstrap
	dpkg -x mmdebstrap_*.deb .
	unshare --mount usr/bin/mmdebstrap --quiet --variant=essential \
		--include=systemd,dbus,containerd,runc,containernetworking-plugins \
		--include=iptables,iproute2,mount,procps,haproxy,busybox-static,sudo,curl trixie "$cache/root"
)

# image NAME ENTRYPOINT BINARY... writes an image archive with one layer, which
# contains the binaries, busybox and the C library.
image() {
	local tag=$1 entrypoint=$2 t=$cache/image
	shift 2
	rm -rf "$t"
	mkdir -p "$t"/fs/{bin,lib,lib64,tmp} "$cache/root/images"
	cp -L "$cache/root/usr/bin/busybox" "$@" "$t/fs/bin"
	cp -L "$cache"/root/usr/lib/x86_64-linux-gnu/lib{c,dl,pthread,resolv}.so.? "$t/fs/lib"
	cp -L "$cache/root/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2" "$t/fs/lib64"
	chroot "$t/fs" /bin/busybox --install -s /bin
	tar -C "$t/fs" -cf "$t/layer.tar" .
	cat >"$t/config.json" <<-END
		{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], "Entrypoint": [$entrypoint]},
		 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$t/layer.tar" | cut -c1-64)"]}}
	END
	echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"layer.tar\"]}]" >"$t/manifest.json"
	tar -C "$t" -cf "$cache/root/images/${tag//[\/:]/_}.tar" manifest.json config.json layer.tar
	rm -r "$t"
}

# etcd_tag FILE prints the image tag for an etcd binary, such as 3.6.18-0.
etcd_tag() { "$1" --version | sed -n '1s/.* \(.*\)/\1-0/p'; }

make_images() {
	image "local.invalid/kube-apiserver:$version" '' "$KUBE_APISERVER"
	# kubeadm expects one version in all tags, even if these programs are older.
	for c in kube-{controller-manager,scheduler}; do
		image "local.invalid/$c:$version" '' "$KUBERNETES_BIN/$c"
	done
	image "local.invalid/etcd:$(etcd_tag "$CONTROL_PLANE_ETCD")" '' "$CONTROL_PLANE_ETCD" "$ETCDCTL"
	image local.invalid/coredns:v1.8.4 '"coredns"' "$KUBERNETES_BIN/coredns"
	image "$sandbox_image" '"sleep", "inf"'
	# The tests' Pods use the same images with every control plane. By default, these replace two of the above.
	image "local.invalid/etcd:$(etcd_tag "$WORKLOAD_ETCD")" '' "$WORKLOAD_ETCD" "$ETCDCTL"
	image local.invalid/pause:3.10.1 '"sleep", "inf"'
}

configure_root() {
	local r=$cache/root
	cp "$KUBERNETES_BIN"/{kubelet,kubectl,kube-proxy,helm} "$KUBEADM" "$ETCDCTL" "$CRICTL" "$r/usr/local/bin"
	: >"$r/etc/machine-id"
	# No DNS server listens at this address, so lookups of outside names fail at once.
	put "$r/etc/resolv.conf" <<<"nameserver $net.254"
	{ echo 127.0.0.1 localhost api; for n in $nodes; do echo "$net.$n cp$n"; done; } >"$r/etc/hosts"
	put "$r/etc/crictl.yaml" <<<'runtime-endpoint: unix:///run/containerd/containerd.sock'
	put "$r/etc/containerd/config.toml" <<-END
		version = 2
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "$sandbox_image"
		# Do not ask for a lower OOM score, which needs CAP_SYS_RESOURCE.
		restrict_oom_score_adj = true
		cni.bin_dir = "/usr/lib/cni"
		[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
		runtime_type = "io.containerd.runc.v2"
		options.SystemdCgroup = true
	END
	# Every node has a load balancer for the API servers, at api:7443.
	put "$r/etc/haproxy/haproxy.cfg" <<-END
		global
		  maxconn 500
		listen api
		  bind 127.0.0.1:7443
		  option httpchk GET /readyz
		  option redispatch 1
		  timeout connect 5s
		  timeout check 10s
		  default-server check check-ssl verify none inter 3s rise 1 on-marked-down shutdown-sessions
		$(for n in $nodes; do echo "  server cp$n $net.$n:6443"; done)
	END
	put "$r/etc/systemd/system/kubelet.service" <<-'END'
		[Service]
		EnvironmentFile=/var/lib/kubelet/kubeadm-flags.env
		ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS \
		  --kubeconfig=/etc/kubernetes/kubelet.conf --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf
		Restart=always
		RestartSec=5
	END
	# Run kube-proxy as a systemd unit, because a privileged Pod would get a writable /proc/sys.
	put "$r/etc/systemd/system/kube-proxy.service" <<-END
		[Service]
		ExecStartPre=test -e /etc/kubernetes/admin.conf
		ExecStart=/usr/local/bin/kube-proxy --kubeconfig=/etc/kubernetes/admin.conf --conntrack-max-per-core=0 --oom-score-adj=0
		Restart=always
		RestartSec=5
	END
	systemctl -q --root="$r" add-wants multi-user.target kubelet.service kube-proxy.service
	# Mask the units that would affect the host instead of just the node.
	systemctl -q --root="$r" mask systemd-{sysctl,binfmt,modules-load,random-seed,pstore}.service getty.target timers.target \
		proc-sys-fs-binfmt_misc.automount sys-kernel-{debug,tracing,config}.mount systemd-journald-audit.socket
	# kubeadm 1.38 would reject conda-forge's kubelet as too old.
	put "$r/etc/kubeadm.yaml" <<-END
		apiVersion: kubeadm.k8s.io/v1beta4
		kind: ClusterConfiguration
		kubernetesVersion: $version
		controlPlaneEndpoint: api:7443
		imageRepository: local.invalid
		encryptionAlgorithm: ECDSA-P256
		etcd: {local: {imageTag: $(etcd_tag "$CONTROL_PLANE_ETCD")}}
		dns: {imageTag: v1.8.4}
		proxy: {disabled: true}
		---
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		oomScoreAdj: 0
		# Update ConfigMap volumes sooner than once a minute.
		syncFrequency: 15s
		imageGCHighThresholdPercent: 100
		evictionHard: {nodefs.available: 0%, imagefs.available: 0%}
		---
		apiVersion: kubeadm.k8s.io/v1beta4
		kind: InitConfiguration
		nodeRegistration: {imagePullPolicy: Never, ignorePreflightErrors: [KubeletVersion]}
	END
	put "$r/etc/kubeadm-join.yaml" <<-END
		apiVersion: kubeadm.k8s.io/v1beta4
		kind: JoinConfiguration
		nodeRegistration: {imagePullPolicy: Never, ignorePreflightErrors: [KubeletVersion]}
		discovery: {file: {kubeConfigPath: /etc/kubernetes/admin.conf}}
		controlPlane: {}
	END
}

# build assembles the root file system that the nodes share. The result is cached until this script
# or the version of Kubernetes or etcd changes.
build() {
	local version stamp sandbox_image
	version=$("$KUBEADM" version -o short)
	stamp=$cache/built-$version-$("$KUBERNETES_BIN/kubelet" --version | cut -d' ' -f2)
	stamp+=-$(etcd_tag "$CONTROL_PLANE_ETCD")-$(etcd_tag "$WORKLOAD_ETCD")-$(cksum <"$self" | cut -d' ' -f1)
	[ ! -e "$stamp" ] || return 0
	sandbox_image=$("$KUBEADM" config images list --kubernetes-version "$version" --image-repository local.invalid |
		grep /pause:)
	log "build the root file system"
	rm -rf "$cache"
	get_debian
	make_images
	configure_root
	touch "$stamp"
}

# create N makes the directories, network and cgroups of a node.
create() {
	local n=$1 ns=$name-$1 d=$state/$1 controller path cgroup
	mkdir -p "$d"/{upper,work,root}
	cp -a "$cache/root/var" "$d/var"
	put "$d/upper/etc/hostname" <<<"cp$n"
	put "$d/upper/etc/cni/net.d/pods.conflist" <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
		 "ipam": {"type": "host-local", "subnet": "10.78.$n.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
	END
	ip netns add "$ns"
	ip -n "$name-0" link add "cp$n" up master br0 type veth peer name eth0 netns "$ns"
	ip -n "$ns" address add "$net.$n/24" dev eth0
	ip -n "$ns" link set eth0 up
	ip -n "$ns" route add default via $net.254
	for m in ${nodes/$n/}; do ip -n "$ns" route add "10.78.$m.0/24" via "$net.$m"; done
	ip netns exec "$ns" sysctl -q net.ipv4.ip_forward=1
	# Nest the node's cgroups under the caller's, so that the caller's resource limits still apply.
	while IFS=: read -r _ controller path; do
		controller=${controller#name=}
		cgroup=/sys/fs/cgroup/${controller:-unified}${path%/}/$ns
		echo "$cgroup" >>"$d/cgroups"
		mkdir "$cgroup"
		if [ "$controller" = cpuset ]; then
			for f in cpuset.{cpus,mems}; do cat "$cgroup/../$f" >"$cgroup/$f"; done
		fi
	done </proc/self/cgroup
}

# cmd_init N is PID 1 of a node. It mounts the file systems, and becomes systemd.
cmd_init() {
	local d=$state/$1 controller
	mount -t overlay overlay -o "lowerdir=$cache/root,upperdir=$d/upper,workdir=$d/work" "$d/root"
	cd "$d/root"
	mount --bind "$d/var" var # containerd cannot put an overlay on an overlay
	mount -t tmpfs -o mode=755 tmpfs run
	mount -t tmpfs -o mode=755 tmpfs dev
	cp -a /dev/{null,zero,full,random,urandom,tty} dev
	ln -s null dev/kmsg
	ln -s pts/ptmx dev/ptmx
	mount -t proc proc proc
	mount --bind proc/sys proc/sys
	mount --bind proc/sys/net proc/sys/net
	mount -o remount,bind,ro proc/sys
	# The kubelet requires these sysctl values, but setting them would affect the whole host. Mount
	# plain files with the expected values over them instead.
	for s in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
		put "run/sysctl/${s%=*}" <<<"${s#*=}"
		mount --bind "run/sysctl/${s%=*}" "proc/sys/${s%=*}"
	done
	mount -t sysfs -o ro sysfs sys
	mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
	while read -r cgroup; do
		controller=$(cut -d/ -f5 <<<"$cgroup")
		mount --mkdir --bind "$cgroup" "sys/fs/cgroup/$controller"
	done <"$d/cgroups"
	mount -o remount,ro sys/fs/cgroup
	pivot_root . mnt
	umount -l /mnt
	mount --make-rshared /
	exec env -i container=other setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog \
		/usr/lib/systemd/systemd systemd.unified_cgroup_hierarchy=0 SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1
}

cmd_boot() {
	local d=$state/$1
	# A real reboot leaves no cgroups. The kubelet would spend a minute looking for their containers.
	while read -r cgroup; do retry find "$cgroup" -mindepth 1 -type d -delete; done <"$d/cgroups"
	(
		while read -r cgroup; do echo $BASHPID >"$cgroup/cgroup.procs"; done <"$d/cgroups"
		exec setsid nsenter --net="/run/netns/$name-$1" \
			unshare --mount --pid --uts --ipc --cgroup --fork "$self" "$dir" init "$1"
	) </dev/null &>"$d/boot.log" &
	echo $! >"$d/pid"
	retry cmd_exec "$1" crictl version
}

# pid N prints the PID of a node's systemd, and fails if the node is not running.
pid() {
	local parent
	parent=$(cat "$state/$1/pid") && grep -qs "/$name-$1" "/proc/$parent/cgroup" && pgrep -P "$parent"
}

cmd_exec() {
	local p
	p=$(pid "$1") || { log "node $1 is not running"; return 1; }
	nsenter -t "$p" -a env -i -C /root HOME=/root KUBECONFIG=/etc/kubernetes/admin.conf \
		PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"
}

cmd_halt() {
	local p
	p=$(pid "$1") || return 0
	kill -KILL "$p" # the kernel then ends every process in the PID namespace
	retry test ! -e "/proc/$p"
}

cmd_up() {
	cmd_check
	build
	mkdir "$state" # fails if the cluster exists
	ip netns add "$name-0"
	ip -n "$name-0" link add br0 up type bridge
	ip -n "$name-0" address add $net.254/24 dev br0
	for n in $nodes; do
		log "boot cp$n"
		create "$n"
		cmd_boot "$n"
		cmd_exec "$n" sh -c 'ls /images/* | xargs -n 1 ctr -n k8s.io images import' >/dev/null
	done
	log "kubeadm init (see $dir/kubeadm.log)"
	cmd_exec 1 kubeadm init --config /etc/kubeadm.yaml &>"$dir/kubeadm.log"
	# Use a minimal Corefile. conda-forge's CoreDNS is too old for kubeadm's configuration, and
	# there is no upstream DNS server to forward to.
	cmd_exec 1 kubectl -n kube-system patch configmap coredns >/dev/null \
		-p '{"data": {"Corefile": ".:53 {\n health\n ready\n kubernetes cluster.local\n}"}}'
	for n in ${nodes#1}; do
		log "kubeadm join cp$n"
		cmd_exec 1 bash -c 'tar -cP /etc/kubernetes/{admin.conf,pki/{ca,sa,front-proxy-ca,etcd/ca}.*}' | cmd_exec "$n" tar -xP
		cmd_exec "$n" kubeadm join --config /etc/kubeadm-join.yaml &>>"$dir/kubeadm.log"
	done
	cmd_exec 1 kubectl wait -A --all --for=condition=Ready --timeout=5m nodes,pods >/dev/null
	log ready
}

# remove_cgroup DIR kills the processes in a node's cgroup, and removes it.
remove_cgroup() {
	grep -rh --include=cgroup.procs . "$1" | xargs --no-run-if-empty kill -KILL || true
	find "$1" -type d -delete
}

cmd_down() {
	for n in $nodes; do
		[ -e "$state/$n/cgroups" ] || continue
		cmd_halt "$n"
		while read -r cgroup; do
			[ ! -d "$cgroup" ] || retry remove_cgroup "$cgroup"
		done <"$state/$n/cgroups"
	done
	for n in 0 $nodes; do [ ! -e "/run/netns/$name-$n" ] || ip netns delete "$name-$n"; done
	rm -rf "$state"
}

# cmd_guard removes the cluster when standard input is closed. The caller must run the other
# commands in the guard's process group. The guard signals that group first, so that no command
# creates anything after the cleanup.
cmd_guard() {
	trap '' HUP TERM
	cat >/dev/null
	kill -TERM -- -$$
	cmd_down
}

"cmd_$2" "${@:3}"
