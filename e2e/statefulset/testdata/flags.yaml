# etcd is configured with flags in "command", and the Pods are managed in order,
# as in Kamaji's chart.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store-etcd}
spec:
  serviceName: store-etcd
  replicas: 5
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      containers:
        - name: etcd
          image: etcd
          command:
            - etcd
            - --name=$(POD)
            - --data-dir=/var/run/etcd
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
            - {name: data, mountPath: /var/run/etcd}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
