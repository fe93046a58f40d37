{{/*
parallax.validate rejects values that have the right types but cannot work.
These rules are not in values.schema.json, because a schema error cannot explain
how to correct the mistake.
*/}}
{{- define "parallax.validate" -}}
{{- $etcd := .Values.etcd -}}
{{- $proxy := .Values.proxy -}}

{{- if not .Values.endpoints -}}
  {{- fail (print "endpoints is required; set it to the client URLs of etcd, for example with "
    "--set 'endpoints={http://etcd.my-namespace.svc:2379}'") -}}
{{- end -}}
{{- range .Values.endpoints -}}
  {{- if contains "@" . -}}
    {{- fail "endpoints must not contain credentials; set etcd.auth.user and etcd.auth.passwordSecretName instead" -}}
  {{- end -}}
  {{- if not (regexMatch `^https?://([\w.-]+|\[[0-9A-Fa-f:.]+\]):[0-9]+/?$` .) -}}
    {{- fail (printf "endpoint %q is not valid; use one http://HOST:PORT or https://HOST:PORT per list item" .) -}}
  {{- end -}}
  {{- if and (hasPrefix "http://" .) (or $etcd.ca.secretName $etcd.clientCertificate.secretName) -}}
    {{- fail (print "endpoint " . " uses plain HTTP, but etcd.ca or etcd.clientCertificate is set; "
      "use https://, or remove the certificates") -}}
  {{- end -}}
{{- end -}}

{{- if contains ":" $etcd.auth.user -}}
  {{- fail "etcd.auth.user must not contain a password; put it in a Secret, and set etcd.auth.passwordSecretName" -}}
{{- end -}}
{{- if and $etcd.auth.user (not $etcd.auth.passwordSecretName) -}}
  {{- fail "etcd.auth.user is set without a password; set etcd.auth.passwordSecretName to a Secret that contains it" -}}
{{- end -}}
{{- if and $etcd.auth.passwordSecretName (not $etcd.auth.user) -}}
  {{- fail "etcd.auth.passwordSecretName is set without a user; set etcd.auth.user, for example to root" -}}
{{- end -}}

{{- /*
The last occurrence of a flag takes effect, so these flags in extraArgs would
bypass the checks in this file. Each maps to the value that replaces it.
*/ -}}
{{- $valueByFlag := dict
  "--allow-unauthenticated-clients" "proxy.allowUnauthenticatedClients"
  "--cert" "etcd.clientCertificate"
  "--client-cert-allowed-cn" "proxy.tls.allowedCommonNames"
  "--clients-act-as" "proxy.tls.clientsActAs"
  "--endpoints" "endpoints"
  "--listen-client-urls" "mode=proxy"
  "--trusted-ca-file" "proxy.tls.clientCA" -}}
{{- range .Values.extraArgs -}}
  {{- $flag := splitList "=" . | first -}}
  {{- with get $valueByFlag $flag -}}
    {{- fail (print "extraArgs must not contain " $flag ", which the chart manages; set " . " instead") -}}
  {{- end -}}
  {{- if or (eq $flag "--config") (contains "/etc/parallax/pause" .) -}}
    {{- fail (print "extraArgs must not contain --config or refer to /etc/parallax/pause, because whoever can write "
      "the ConfigMap parallax-pause controls that directory; pass each option as a flag") -}}
  {{- end -}}
  {{- if regexMatch `^--(password|user)(=|$)` . -}}
    {{- fail (print "extraArgs must not contain --user or --password, because arguments are visible in the Pod; "
      "set etcd.auth.user and etcd.auth.passwordSecretName instead") -}}
  {{- end -}}
{{- end -}}

{{- if eq .Values.mode "proxy" -}}
  {{- if and $proxy.tls.clientCA.secretName (not $proxy.tls.secretName) -}}
    {{- fail "proxy.tls.clientCA requires TLS; set proxy.tls.secretName to a Secret with the proxy's certificate" -}}
  {{- end -}}
  {{- $isAllowed := or $proxy.tls.clientCA.secretName $proxy.allowUnauthenticatedClients -}}
  {{- if and $etcd.clientCertificate.secretName (not $isAllowed) -}}
    {{- fail (print "every Pod that can reach the proxy would have the etcd permissions of etcd.clientCertificate; "
      "set proxy.tls.secretName and proxy.tls.clientCA.secretName to verify clients, "
      "or set proxy.allowUnauthenticatedClients=true to accept this risk") -}}
  {{- end -}}
  {{- if and $etcd.clientCertificate.secretName $proxy.tls.clientCA.secretName (not $proxy.tls.allowedCommonNames) -}}
    {{- fail (print "every client with a certificate from proxy.tls.clientCA would have the etcd permissions of "
      "etcd.clientCertificate; set proxy.tls.allowedCommonNames to the names that may have them, or to {*}") -}}
  {{- end -}}
  {{- if and $proxy.tls.allowedCommonNames (not $proxy.tls.clientCA.secretName) -}}
    {{- fail "proxy.tls.allowedCommonNames requires client certificates; set proxy.tls.clientCA.secretName" -}}
  {{- end -}}
{{- end -}}

{{- if and (eq .Values.mode "cronjob") (or .Values.podMonitor.enabled .Values.prometheusRule.enabled) -}}
  {{- fail (print "a CronJob exports no metrics; disable podMonitor and prometheusRule and install "
    "deploy/kubernetes/check-monitoring, or set mode=observer") -}}
{{- end -}}
{{- if and .Values.prometheusRule.enabled (not .Values.podMonitor.enabled) -}}
  {{- fail "the alerts select the metrics that the release's PodMonitor collects; set podMonitor.enabled=true" -}}
{{- end -}}

{{- if regexMatch `[:@][^/]*$` .Values.image.repository -}}
  {{- fail "image.repository must not contain a tag or a digest; set image.tag or image.digest instead" -}}
{{- end -}}
{{- if not (regexMatch `^[0-9]+(\.[0-9]+)?([KMGTPE]i|[kMGTPE])?$` .Values.persistence.size) -}}
  {{- fail (printf "persistence.size %q is not valid; use a quantity such as 1Gi" .Values.persistence.size) -}}
{{- end -}}

{{- $name := include "parallax.fullname" . -}}
{{- if not (regexMatch `^[a-z]([a-z0-9-]*[a-z0-9])?$` $name) -}}
  {{- fail (print "the object name " $name " must start with a letter and contain only lowercase letters, digits "
    "and hyphens; change the release name or fullnameOverride") -}}
{{- end -}}
{{- end -}}
