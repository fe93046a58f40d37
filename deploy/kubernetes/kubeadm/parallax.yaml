# Runs Parallax as a proxy on a kubeadm control plane node. Copy this file to
# /etc/kubernetes/manifests/. kubeadm never modifies it.
#
# ../rke2 patches the arguments and volumes by index, so keep their order.
apiVersion: v1
kind: Pod
metadata:
  name: parallax
  namespace: kube-system
  labels: {app.kubernetes.io/name: parallax, tier: control-plane, parallax: static-pod}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  # This is the value of system-node-critical. As in kubeadm's own manifests, it
  # is explicit because the kubelet does not resolve the priority class of a
  # static Pod during node shutdown.
  priority: 2000001000
  containers:
    - name: parallax
      image: ghcr.io/etcd-parallax/parallax:v0.0.0-dev
      args:
        - serve
        # Clients must present a certificate signed by etcd's CA, as
        # kube-apiserver already does.
        - --listen-client-urls=https://127.0.0.1:23790
        - --cert-file=/etc/kubernetes/pki/etcd/server.crt
        - --key-file=/etc/kubernetes/pki/etcd/server.key
        - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        # Append the addresses of all etcd members, for example
        # https://10.0.0.1:2379,https://10.0.0.2:2379. Parallax prefers the
        # member on this node.
        - --endpoints=https://127.0.0.1:2379
        - --cacert=/etc/kubernetes/pki/etcd/ca.crt
        - --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt
        - --key=/etc/kubernetes/pki/etcd/healthcheck-client.key
        - --listen-metrics-urls=http://0.0.0.0:23794
        - --data-dir=/var/lib/parallax
        - --log-format=json
      ports:
        - {name: parallax, containerPort: 23794}
      # There is no liveness probe, because a restart would disconnect the
      # clients from etcd.
      readinessProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: 23794}
      # There are no resource limits, because throttling or killing the proxy
      # would delay every etcd request.
      resources:
        requests: {cpu: 100m, memory: 64Mi}
      # etcd's private keys are readable only by root (mode 0600). Root needs no
      # capabilities to read them, but needs the spc_t type under SELinux.
      securityContext:
        runAsUser: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
        seLinuxOptions: {type: spc_t}
      volumeMounts:
        - {name: etcd-certs, mountPath: /etc/kubernetes/pki/etcd, readOnly: true}
        - {name: data, mountPath: /var/lib/parallax}
  volumes:
    - name: etcd-certs
      hostPath: {path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate}
    - name: data
      hostPath: {path: /var/lib/parallax, type: DirectoryOrCreate}
