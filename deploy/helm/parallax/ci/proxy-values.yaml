# A proxy with mutual TLS on both sides, and with the CA in a separate Secret.
mode: proxy
endpoints:
  - https://etcd-0.etcd-headless.example.svc:2379
  - https://etcd-1.etcd-headless.example.svc:2379
  - https://etcd-2.etcd-headless.example.svc:2379
etcd:
  ca: {secretName: etcd-ca}
  clientCertificate: {secretName: etcd-client}
proxy:
  tls:
    secretName: parallax-server
    clientCA: {secretName: etcd-ca}
    allowedCommonNames: [my-app]
    clientsActAs: parallax
podMonitor: {enabled: true}
prometheusRule: {enabled: true}
