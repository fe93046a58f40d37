# Adapts the CronJob to Talos, where only the etcd user can read etcd's private
# keys. It has not been tested on Talos. The paths and user ID come from these
# files in siderolabs/talos:
#
#   internal/app/machined/pkg/controllers/etcd/pki.go
#   pkg/machinery/constants/constants.go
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
                    args:
                      - check
                      - --endpoints=https://127.0.0.1:2379
                      - --cacert=/system/secrets/etcd/ca.crt
                      - --cert=/system/secrets/etcd/admin.crt
                      - --key=/system/secrets/etcd/admin.key
                    securityContext: {runAsUser: 60, runAsGroup: 60}
                    volumeMounts:
                      - {mountPath: /etc/kubernetes, $patch: delete}
                      - {mountPath: /var/lib/rancher, $patch: delete}
                      - {mountPath: /system/secrets/etcd, name: etcd, readOnly: true}
                volumes:
                  - {name: kubernetes, $patch: delete}
                  - {name: rancher, $patch: delete}
                  - {name: etcd, hostPath: {path: /system/secrets/etcd}}
