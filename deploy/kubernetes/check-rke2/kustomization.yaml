# Adapts the CronJob to RKE2. It has not been tested on RKE2. The paths come
# from pkg/daemons/control/deps/deps.go in k3s-io/k3s, which RKE2 uses too.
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
                    hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/server-ca.crt, type: File}
                  - name: client-cert
                    hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.crt, type: File}
                  - name: client-key
                    hostPath: {path: /var/lib/rancher/rke2/server/tls/etcd/client.key, type: File}
