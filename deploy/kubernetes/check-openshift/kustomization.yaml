# Adapts the CronJob to OpenShift. It has not been tested on OpenShift. The
# certificate files on an OpenShift node are named after the node, so the Pod
# uses the client certificate and CA bundle that the etcd operator maintains in
# the openshift-etcd namespace instead. Their names come from
# pkg/tlshelpers/tlshelpers.go in openshift/cluster-etcd-operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: openshift-etcd
resources:
  - ../check
patches:
  - patch: |
      apiVersion: batch/v1
      kind: CronJob
      metadata: {name: parallax-check, namespace: kube-system}
      spec:
        jobTemplate:
          spec:
            template:
              spec:
                containers:
                  - name: parallax
                    volumeMounts:
                      - {mountPath: /etc/parallax/ca.crt, $patch: delete}
                      - {mountPath: /etc/parallax/client.crt, $patch: delete}
                      - {mountPath: /etc/parallax/client.key, $patch: delete}
                      - {mountPath: /etc/parallax, name: etcd, readOnly: true}
                volumes:
                  - {name: ca, $patch: delete}
                  - {name: client-cert, $patch: delete}
                  - {name: client-key, $patch: delete}
                  - name: etcd
                    projected:
                      sources:
                        - configMap:
                            name: etcd-ca-bundle
                            items: [{key: ca-bundle.crt, path: ca.crt}]
                        - secret:
                            name: etcd-client
                            items: [{key: tls.crt, path: client.crt}, {key: tls.key, path: client.key}]
