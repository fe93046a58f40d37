# An observer that logs in with a password through a load-balanced Service.
endpoints: [http://etcd.example.svc:2379]
clusterName: example
etcd:
  auth: {user: root, passwordSecretName: etcd, passwordKey: etcd-root-password}
podMonitor: {enabled: true, labels: {release: kube-prometheus-stack}}
prometheusRule: {enabled: true, labels: {release: kube-prometheus-stack}}
