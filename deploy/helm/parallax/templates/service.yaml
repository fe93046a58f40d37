{{- if eq .Values.mode "proxy" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "parallax.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "parallax.labels" . | nindent 4 }}
  {{- with .Values.proxy.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "parallax.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: {{ .Values.proxy.service.port }}, targetPort: client}
{{- end }}
