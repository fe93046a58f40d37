{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "parallax.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "parallax.labelsWith" (list . .Values.podMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "parallax.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        {{- /* The alerts of the release select this job. */}}
        - {action: replace, targetLabel: job, replacement: {{ include "parallax.job" . | quote }}}
{{- end }}
