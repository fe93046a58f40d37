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
  - patch: |
      apiVersion: v1
      kind: Pod
      metadata: {name: parallax, namespace: kube-system}
      spec:
        volumes:
          - name: ca
            hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/server-ca.crt, type: File}
          - name: client-cert
            hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.crt, type: File}
          - name: client-key
            hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.key, type: File}
          - name: server-cert
            hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/server-client.crt, type: File}
          - name: server-key
            hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/server-client.key, type: File}
