# The options of parallax.service and of the daily checks. The keys are the flags
# that "parallax serve --help" lists. A PARALLAX_ variable takes precedence, and
# an upgrade of the package never changes this file. After a change, run:
#
#   env -i -C / PATH="$PATH" \
#     parallax config print --config /etc/parallax/parallax.yaml >/dev/null &&
#     systemctl restart parallax
#
# As shipped, this file runs an observer, which serves no clients. For the proxy
# on a kubeadm node, replace it with the output of "parallax config kubeadm".

# The file must set at least one option. This value is the default.
log-level: info

# The status and the alerts show this name instead of the cluster's ID.
# cluster-name: prod

# Without these options, Parallax detects the etcd of a Kubernetes control plane
# node, and uses http://127.0.0.1:2379 on other hosts. The units cannot read
# files in /home or /root.
# endpoints: [https://10.0.0.1:2379, https://10.0.0.2:2379, https://10.0.0.3:2379]
# cacert: /etc/etcd/pki/ca.crt
# cert: /etc/etcd/pki/client.crt
# key: /etc/etcd/pki/client.key

# This port has no authentication, and serves only metrics and health probes.
# listen-metrics-urls: http://0.0.0.0:23794
