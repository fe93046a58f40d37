# Configures the Prometheus Operator to scrape Parallax in all namespaces, and
# installs ../../prometheus/parallax.rules.yaml as a PrometheusRule.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kube-system
# kube-prometheus-stack selects only objects whose release label matches the
# name of its Helm release. Change this value if your release has another name.
labels: [{pairs: {release: kube-prometheus-stack}}]
resources:
  - podmonitor.yaml
  - rules.yaml
  # Remove these two unless the proxy runs on kubeadm's control plane nodes.
  - service.yaml
  - servicemonitor.yaml
