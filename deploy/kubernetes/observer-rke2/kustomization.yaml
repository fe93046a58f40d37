# Adapts the observer to RKE2. It has not been tested on RKE2. The paths come
# from pkg/daemons/control/deps/deps.go in k3s-io/k3s, which RKE2 uses too.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../observer
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: parallax, namespace: kube-system}
      spec:
        template:
          spec:
            volumes:
              - name: ca
                hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/server-ca.crt, type: File}
              - name: client-cert
                hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.crt, type: File}
              - name: client-key
                hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.key, type: File}
