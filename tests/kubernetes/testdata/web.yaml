apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  # A rollout must last longer than it takes to stop a member.
  minReadySeconds: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      containers: [{name: web, image: "local.invalid/pause:3.10.1"}]
