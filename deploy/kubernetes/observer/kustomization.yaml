# Runs "parallax serve" as an observer on a kubeadm control plane node. It
# compares the etcd members continuously, and handles no client traffic. For
# other distributions, see docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
