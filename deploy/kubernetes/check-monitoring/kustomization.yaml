# Installs ../../prometheus/parallax-check.rules.yaml as a PrometheusRule. Its
# alerts for the CronJob need kube-state-metrics.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kube-system
# See ../monitoring/kustomization.yaml.
labels: [{pairs: {release: kube-prometheus-stack}}]
resources:
  - rules.yaml
