# Adapts the CronJob to k3s. It has not been tested on k3s. The paths come from
# pkg/daemons/control/deps/deps.go in k3s-io/k3s.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../check
patches:
  - patch: |
      apiVersion: batch/v1
      kind: CronJob
      metadata: {name: parallax-check, namespace: kube-system}
      spec:
        jobTemplate:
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
