{{- if ne .Values.mode "cronjob" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "parallax.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "parallax.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "parallax.fullname" . | quote }}
  {{- if eq .Values.mode "proxy" }}
  replicas: {{ .Values.proxy.replicas }}
  {{- /* Let clients reconnect before a rollout stops the next replica. */}}
  minReadySeconds: 10
  {{- else }}
  replicas: 1
  {{- end }}
  {{- /* The replicas are independent, so an unready one must not block others. */}}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "parallax.selectorLabels" . | nindent 6 }}
  template:
    {{- include "parallax.podTemplate" . | nindent 4 }}
  {{- if .Values.persistence.enabled }}
  {{- /*
  A volume records the identity of the etcd cluster. If it outlived the release,
  a later release of the same name would refuse to use a new cluster.
  */}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
  {{- end }}
{{- end }}
