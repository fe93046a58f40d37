# Plain HTTP without authentication, with the address of every member.
endpoints:
  - http://etcd-0.etcd-headless.default.svc:2379
  - http://etcd-1.etcd-headless.default.svc:2479
  - http://etcd-2.etcd-headless.default.svc:2579
