# A daily check of a cluster that uses plain HTTP.
mode: cronjob
endpoints: [http://etcd.example.svc:2379]
