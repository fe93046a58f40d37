{{- if eq .Values.mode "cronjob" }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "parallax.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "parallax.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.cronjob.schedule | quote }}
  {{- with .Values.cronjob.timeZone }}
  timeZone: {{ quote . }}
  {{- end }}
  suspend: {{ .Values.cronjob.suspend }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "parallax.labels" . | nindent 8 }}
    spec:
      {{- /* A failure means divergent or inconclusive, so it is not retried. */}}
      backoffLimit: 0
      activeDeadlineSeconds: {{ int64 .Values.cronjob.activeDeadlineSeconds }}
      template:
        {{- include "parallax.podTemplate" . | nindent 8 }}
{{- end }}
