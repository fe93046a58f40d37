# Adapts the observer to k3s. It has not been tested on k3s. The paths come from
# pkg/daemons/control/deps/deps.go in k3s-io/k3s.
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
                hostPath: {path: /var/lib/rancher/k3s/server/tls/etcd/server-ca.crt, type: File}
              - name: client-cert
                hostPath: {path: /var/lib/rancher/k3s/server/tls/etcd/client.crt, type: File}
              - name: client-key
                hostPath: {path: /var/lib/rancher/k3s/server/tls/etcd/client.key, type: File}
