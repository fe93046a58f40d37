apiVersion: batch/v1
kind: CronJob
metadata:
  name: parallax-check
  namespace: kube-system
  labels: {app.kubernetes.io/name: parallax}
spec:
  schedule: 17 3 * * *
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Do not retry a failed check. Exit code 1 means that the members have
      # diverged, and 3 means that the check was inconclusive.
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          # The host network lets Parallax reach etcd at its loopback address.
          hostNetwork: true
          automountServiceAccountToken: false
          enableServiceLinks: false
          affinity:
            nodeAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                # A node must match at least one of these terms.
                nodeSelectorTerms:
                  - matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
                  - matchExpressions: [{key: node-role.kubernetes.io/etcd, operator: Exists}]
              # RKE2 and k3s can have control plane nodes that do not run etcd.
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  preference:
                    matchExpressions: [{key: node-role.kubernetes.io/etcd, operator: Exists}]
          tolerations: [{operator: Exists}]
          containers:
            - name: parallax
              image: ghcr.io/etcd-parallax/parallax:v0.0.0-dev
              # --wait gives a restarting member time to come back.
              args: [check, --wait=10m]
              envFrom:
                # Set options here as variables, such as PARALLAX_ENDPOINTS.
                - configMapRef: {name: parallax, optional: true}
              resources:
                requests: {cpu: 100m, memory: 64Mi}
              # etcd's private keys are readable only by root (mode 0600). Root
              # needs no capabilities to read them, but needs the spc_t type
              # under SELinux.
              securityContext:
                runAsUser: 0
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
                seccompProfile: {type: RuntimeDefault}
                seLinuxOptions: {type: spc_t}
              volumeMounts:
                - {name: kubernetes, mountPath: /etc/kubernetes, readOnly: true}
                - {name: rancher, mountPath: /var/lib/rancher, readOnly: true}
          # Each distribution stores etcd's certificates in one of these
          # directories. The kubelet creates any directory that does not exist.
          volumes:
            - name: kubernetes
              hostPath: {path: /etc/kubernetes, type: DirectoryOrCreate}
            - name: rancher
              hostPath: {path: /var/lib/rancher, type: DirectoryOrCreate}
