# Runs "parallax check" once a day on a control plane node of kubeadm, RKE2, k3s
# or OpenShift. The check does not modify any data in etcd.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cronjob.yaml
