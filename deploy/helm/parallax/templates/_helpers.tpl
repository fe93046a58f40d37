{{/*
parallax.fullname is the name of every object of the release. The names of
CronJobs and StatefulSets are limited to 52 characters, so a longer name is
truncated and gets a hash that keeps it distinct from those of other releases.
*/}}
{{- define "parallax.fullname" -}}
{{- $name := printf "%s-parallax" .Release.Name -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if eq .Release.Name "parallax" -}}
parallax
{{- else if gt (len $name) 52 -}}
{{- printf "%s-%s" (trunc 43 $name) (sha256sum $name | trunc 8) -}}
{{- else -}}
{{- $name -}}
{{- end -}}
{{- end -}}

{{/*
parallax.selectorLabels identifies the Pods of the release. It omits the mode,
because a selector is immutable and an observer can be upgraded to a proxy. It
also omits the label "parallax", which would make the PodMonitor in
deploy/kubernetes/monitoring scrape these Pods a second time.
*/}}
{{- define "parallax.selectorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "parallax.labels" -}}
{{ include "parallax.selectorLabels" . }}
app.kubernetes.io/component: {{ .Values.mode }}
app.kubernetes.io/version: {{ .Chart.AppVersion | replace "+" "_" | trunc 63 | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | quote }}
{{- end -}}

{{/*
parallax.labelsWith takes the root context and a map of additional labels. The
chart's own labels take precedence, because selectors depend on them.
*/}}
{{- define "parallax.labelsWith" -}}
{{- merge (include "parallax.labels" (first .) | fromYaml) (last . | default dict) | toYaml -}}
{{- end -}}

{{/* parallax.job is the Prometheus job label of the release's metrics. */}}
{{- define "parallax.job" -}}
{{ .Release.Namespace }}/{{ include "parallax.fullname" . }}
{{- end -}}

{{- define "parallax.image" -}}
{{- with .Values.image -}}
{{- if .digest -}}
{{ .repository }}@{{ .digest }}
{{- else -}}
{{ .repository }}:{{ .tag | default $.Chart.AppVersion }}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "parallax.listenerScheme" -}}
{{ if .Values.proxy.tls.secretName }}https{{ else }}http{{ end }}
{{- end -}}
