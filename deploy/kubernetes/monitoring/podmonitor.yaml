apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: parallax
spec:
  namespaceSelector: {any: true}
  selector:
    matchExpressions:
      - {key: parallax, operator: Exists} # sidecar or observer
  podMetricsEndpoints:
    - port: parallax
