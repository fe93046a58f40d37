# etcd is configured with environment variables and started by the image's
# script, and a hook removes the member when it stops, as in Bitnami's chart.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd-headless
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      containers:
        - name: etcd
          image: scripted-etcd
          lifecycle:
            preStop: {exec: {command: [entrypoint, prestop]}}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ETCD_NAME, value: $(POD)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_INITIAL_CLUSTER_STATE, value: new}
            - {name: ETCD_INITIAL_CLUSTER, value: "PEERS"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(POD).DOMAIN:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(POD).DOMAIN:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://$(IP):2380"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://$(IP):2379"}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
