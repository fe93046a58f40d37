# Mutual TLS, with the CA in a separate Secret. The proxy has its own CA.
endpoints:
  - https://etcd-0.etcd-headless.default.svc:2379
  - https://etcd-1.etcd-headless.default.svc:2479
  - https://etcd-2.etcd-headless.default.svc:2579
etcd:
  ca: {secretName: etcd-ca}
  clientCertificate: {secretName: etcd-client}
proxy:
  tls:
    secretName: proxy-server
    clientCA: {secretName: proxy-ca}
