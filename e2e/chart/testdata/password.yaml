# A root password, and a Service that balances connections over the members.
endpoints: [http://etcd.default.svc:2379]
etcd:
  auth: {user: root, passwordSecretName: etcd-root, passwordKey: etcd-root-password}
