apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: parallax
spec:
  selector:
    matchLabels: {parallax: kubeadm}
  endpoints:
    - port: parallax
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        # With these labels, the alerts would say to run Parallax's commands in
        # kube-apiserver's Pod.
        - {action: labeldrop, regex: pod|container}
