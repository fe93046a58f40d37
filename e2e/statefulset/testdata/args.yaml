# etcd is configured with flags in "args", and has a separate WAL directory, as
# in the example in etcd's documentation.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      containers:
        - name: etcd
          image: etcd
          command: [/usr/local/bin/etcd]
          args:
            - --name=$(POD)
            - --data-dir=/data
            - --wal-dir=/data/wal
            - --initial-cluster-state=new
            - --initial-cluster=PEERS
            - --initial-advertise-peer-urls=http://$(POD).DOMAIN:2380
            - --advertise-client-urls=http://$(POD).DOMAIN:2379
            - --listen-peer-urls=http://$(IP):2380
            - --listen-client-urls=http://$(IP):2379
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          volumeMounts:
            - {name: etcd-data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: etcd-data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
