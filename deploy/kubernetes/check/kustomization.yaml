# Runs "parallax check" once a day on a kubeadm control plane node. The check
# does not modify any data in etcd. For other distributions, see
# docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cronjob.yaml
