# Adds Parallax as a sidecar to every workload that has the label "parallax:
# sidecar". The other containers in the Pod can then reach etcd at
# http://127.0.0.1:23790. Parallax starts before them and stops after them,
# which requires Kubernetes 1.29 or later.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: parallax.yaml
    target:
      kind: Deployment|StatefulSet|DaemonSet
      labelSelector: parallax=sidecar
