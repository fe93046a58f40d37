# Runs an observer for an etcd cluster that is outside this Kubernetes cluster.
# The namespace "parallax" must contain a ConfigMap "parallax" that sets
# PARALLAX_ENDPOINTS, and a Secret "parallax-etcd" with ca.crt, tls.crt and
# tls.key.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: parallax
resources:
  - ../observer
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: parallax, namespace: kube-system}
      spec:
        template:
          spec:
            hostNetwork: false
            affinity: null
            tolerations: null
            securityContext: {fsGroup: 65532}
            containers:
              - name: parallax
                env:
                  - {name: PARALLAX_CACERT, value: /etc/parallax/ca.crt}
                  - {name: PARALLAX_CERT, value: /etc/parallax/tls.crt}
                  - {name: PARALLAX_KEY, value: /etc/parallax/tls.key}
                securityContext: {runAsUser: 65532, runAsNonRoot: true, seLinuxOptions: null}
                volumeMounts:
                  - {mountPath: /etc/kubernetes, $patch: delete}
                  - {mountPath: /var/lib/rancher, $patch: delete}
                  - {mountPath: /etc/parallax, name: etcd, readOnly: true}
            volumes:
              - {name: kubernetes, $patch: delete}
              - {name: rancher, $patch: delete}
              - {name: etcd, secret: {secretName: parallax-etcd, defaultMode: 0440}}
              - {name: data, hostPath: null, emptyDir: {}}
