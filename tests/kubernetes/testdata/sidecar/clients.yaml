apiVersion: apps/v1
kind: Deployment
metadata: {name: client, labels: {parallax: sidecar}}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsNonRoot: true, runAsUser: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: client
          image: local.invalid/etcd:3.6.18-0
          command: [sleep, inf]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
# This client tries to connect only once.
apiVersion: apps/v1
kind: Deployment
metadata: {name: impatient, labels: {parallax: sidecar}}
spec:
  selector: {matchLabels: {app: impatient}}
  template:
    metadata: {labels: {app: impatient}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsNonRoot: true, runAsUser: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: client
          image: local.invalid/etcd:3.6.18-0
          command: [sh, -c, "nc 127.0.0.1 23790 -e true && echo connected || echo refused; sleep inf"]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
