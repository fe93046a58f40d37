# Runs "parallax serve" as an observer on a control plane node of kubeadm, RKE2,
# k3s or OpenShift. It compares the etcd members continuously, and handles no
# client traffic.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
