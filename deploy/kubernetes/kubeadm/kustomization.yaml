# A static Pod that proxies kube-apiserver's etcd traffic. On kubeadm, copy
# parallax.yaml to the node directly. For RKE2, use ../rke2.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - parallax.yaml
