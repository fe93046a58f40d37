# Adapts the CronJob to Talos, where only the etcd user can read etcd's private
# keys. It has not been tested on Talos. The paths and user ID come from these
# files in siderolabs/talos:
#
#   internal/app/machined/pkg/controllers/etcd/pki.go
#   pkg/machinery/constants/constants.go
#
# The kubelet must be able to see these files. See docs/kubernetes.md#talos.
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
                containers:
                  - name: parallax
                    securityContext: {runAsUser: 60, runAsGroup: 60}
                volumes:
                  - name: ca
                    hostPath: {path: /system/secrets/etcd/ca.crt, type: File}
                  - name: client-cert
                    hostPath: {path: /system/secrets/etcd/admin.crt, type: File}
                  - name: client-key
                    hostPath: {path: /system/secrets/etcd/admin.key, type: File}
