# Adapts the kubeadm static Pod to RKE2. To install it, run:
#
#   kubectl kustomize deploy/kubernetes/rke2 > /var/lib/rancher/rke2/agent/pod-manifests/parallax.yaml
#
# The paths come from RKE2's source code, and have not been tested on RKE2.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubeadm
patches:
  - target: {kind: Pod, name: parallax}
    patch: |
      - {op: replace, path: /spec/containers/0/args/2, value: --cert-file=/var/lib/rancher/rke2/server/tls/etcd/server-client.crt}
      - {op: replace, path: /spec/containers/0/args/3, value: --key-file=/var/lib/rancher/rke2/server/tls/etcd/server-client.key}
      - {op: replace, path: /spec/containers/0/args/4, value: --trusted-ca-file=/var/lib/rancher/rke2/server/tls/etcd/server-ca.crt}
      - {op: replace, path: /spec/containers/0/args/6, value: --cacert=/var/lib/rancher/rke2/server/tls/etcd/server-ca.crt}
      - {op: replace, path: /spec/containers/0/args/7, value: --cert=/var/lib/rancher/rke2/server/tls/etcd/client.crt}
      - {op: replace, path: /spec/containers/0/args/8, value: --key=/var/lib/rancher/rke2/server/tls/etcd/client.key}
      - {op: replace, path: /spec/containers/0/volumeMounts/0/mountPath, value: /var/lib/rancher/rke2/server/tls/etcd}
      - {op: replace, path: /spec/volumes/0/hostPath/path, value: /var/lib/rancher/rke2/server/tls/etcd}
