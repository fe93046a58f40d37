{{- if and (eq .Values.mode "proxy") .Values.proxy.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "parallax.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "parallax.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  {{- /* All replicas are unready while etcd is down. Do not block drains then. */}}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "parallax.selectorLabels" . | nindent 6 }}
{{- end }}
