# A comment that must survive the repair.
apiVersion: v1
kind: Pod
metadata:
  labels:
    component: etcd
  creationTimestamp: null
  name: etcd
  namespace: kube-system
spec:
  containers:
  - command:
    - etcd
    - --data-dir=/var/lib/etcd
    - --feature-gates=InitialCorruptCheck=true
    - --initial-advertise-peer-urls=https://10.0.0.1:2380
    - --initial-cluster=cp1=https://10.0.0.1:2380
    - --name=cp1
    env:
    - name: ETCD_INITIAL_CLUSTER_STATE
      value: new
    name: etcd
    startupProbe:
      failureThreshold: 24
      httpGet:
        path: /readyz
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: etcd-data
  volumes:
  - hostPath:
      path: /var/lib/etcd
    name: etcd-data
