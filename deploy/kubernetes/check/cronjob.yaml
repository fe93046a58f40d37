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
      # Fail after 23 hours, so that a Pod that cannot mount its certificates
      # triggers an alert and does not block the next run.
      activeDeadlineSeconds: 82800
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
          # Tolerating every taint would also allow a node that has failed.
          tolerations:
            - {key: node-role.kubernetes.io/control-plane, operator: Exists}
            - {key: node-role.kubernetes.io/etcd, operator: Exists}
            - {key: CriticalAddonsOnly, operator: Exists}
            - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
            - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
          containers:
            - name: parallax
              image: ghcr.io/etcd-parallax/parallax:v0.0.0-dev
              args:
                - check
                - --endpoints=https://127.0.0.1:2379
                - --cacert=/etc/kubernetes/pki/etcd/ca.crt
                - --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt
                - --key=/etc/kubernetes/pki/etcd/healthcheck-client.key
                # Give a restarting member time to come back.
                - --wait=10m
                # This is enough for a Kubernetes database of 8 GiB.
                # The container's memory limit should be 25% higher.
                - --max-memory=2GiB
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 2560Mi}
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
              # The paths are the same as on the node, so that the commands that
              # Parallax suggests also work there.
              volumeMounts:
                - {name: ca, mountPath: /etc/kubernetes/pki/etcd/ca.crt, readOnly: true}
                - {name: client-cert, mountPath: /etc/kubernetes/pki/etcd/healthcheck-client.crt, readOnly: true}
                - {name: client-key, mountPath: /etc/kubernetes/pki/etcd/healthcheck-client.key, readOnly: true}
          # The files are mounted individually, because their directory also
          # contains the key of etcd's CA. With the type File, the Pod does not
          # start if a file is missing, and nothing is created in its place.
          volumes:
            - name: ca
              hostPath: {path: /etc/kubernetes/pki/etcd/ca.crt, type: File}
            - name: client-cert
              hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.crt, type: File}
            - name: client-key
              hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.key, type: File}
