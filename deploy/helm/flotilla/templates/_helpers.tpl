{{/* The prefix of the names of all objects. */}}
{{- define "flotilla.name" -}}
{{ .Release.Name }}{{ if not (contains "flotilla" .Release.Name) }}-flotilla{{ end }}
{{- end }}

{{/* The labels of pods and selectors. They contain no version, so that a new chart alone makes no pod outdated. */}}
{{- define "flotilla.selector" -}}
app.kubernetes.io/name: flotilla
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of all other objects. */}}
{{- define "flotilla.labels" -}}
{{ include "flotilla.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "flotilla.serviceDomain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "flotilla.headlessDomain" -}}
{{ include "flotilla.name" . }}-nodes.{{ include "flotilla.serviceDomain" . }}
{{- end }}

{{- define "flotilla.advertiseDomain" -}}
{{ .Values.advertiseDomain | default (include "flotilla.headlessDomain" .) }}
{{- end }}

{{- define "flotilla.clientAddress" -}}
{{ include "flotilla.name" . }}.{{ include "flotilla.serviceDomain" . }}:26257
{{- end }}

{{- define "flotilla.gatewayAddress" -}}
{{ include "flotilla.name" . }}-gateway.{{ include "flotilla.serviceDomain" . }}:26257
{{- end }}

{{- define "flotilla.nodeCount" -}}
{{ $count := 0 }}{{ range .Values.zones }}{{ $count = add $count .nodes }}{{ end }}{{ $count }}
{{- end }}

{{/*
The host names, separated by spaces, through which nodes join: the first node of each zone, or the first three if there
are fewer than three zones. Adding nodes rarely changes them, and so rarely makes the running pods outdated.
*/}}
{{- define "flotilla.seeds" -}}
{{- $hosts := list }}
{{- $perZone := ternary 3 1 (lt (len .Values.zones) 3) }}
{{- range $zone := .Values.zones }}
{{- range until (int (min $zone.nodes $perZone)) }}
{{- $pod := printf "%s-%s-%d" (include "flotilla.name" $) $zone.name . }}
{{- $hosts = append $hosts (printf "%s.%s" $pod (include "flotilla.advertiseDomain" $)) }}
{{- end }}
{{- end }}
{{- join " " $hosts }}
{{- end }}

{{- define "flotilla.join" -}}
{{- $addresses := .Values.join }}
{{- range splitList " " (include "flotilla.seeds" .) }}
{{- $addresses = append $addresses (printf "%s:26258" .) }}
{{- end }}
{{- $addresses | uniq | join "," }}
{{- end }}

{{/* Without TLS, the HTTP port responds only to names that it knows, besides IP addresses. */}}
{{- define "flotilla.httpHostsEnv" -}}
{{- if eq .Values.tls.mode "insecure" }}
{{- $service := printf "%s-nodes" (include "flotilla.name" .) }}
{{- $short := printf "%s.%s" $service .Release.Namespace }}
{{- $names := list $service $short (printf "%s.svc" $short) (include "flotilla.headlessDomain" .) }}
{{- /* A pattern for one of the short names could match a public domain. */}}
{{- $hosts := concat $names (list (printf "*.%s" (last $names))) .Values.tls.extraNames }}
- {name: FLOTILLA_HTTP_ALLOW_HOSTS, value: {{ join "," $hosts | quote }}}
{{- end }}
{{- end }}

{{- define "flotilla.tracesEnv" -}}
{{- if .Values.monitoring.otlpEndpoint }}
- {name: FLOTILLA_OTLP_ENDPOINT, value: {{ quote .Values.monitoring.otlpEndpoint }}}
- {name: FLOTILLA_TRACE_RATIO, value: {{ quote .Values.monitoring.traceRatio }}}
{{- end }}
{{- end }}

{{/* The fields that all pods share. They satisfy the Pod Security Standard `restricted`. */}}
{{- define "flotilla.pod" -}}
automountServiceAccountToken: false
# Otherwise a Service named flotilla would set FLOTILLA_* variables, which are also how options are passed.
enableServiceLinks: false
dnsConfig:
  # All names are fully qualified. Trying the search domains first would delay every connection.
  options: [{name: ndots, value: "1"}]
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "flotilla.container" -}}
image: {{ printf "%s:%s" .Values.image.repository .Values.image.tag | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes values with the fields `cpu` and `memory`. */}}
{{- define "flotilla.resources" -}}
resources:
  requests: {cpu: {{ quote .cpu }}, memory: {{ quote .memory }}}
  limits: {memory: {{ quote .memory }}}
{{- end }}

{{/* Takes values with any of the fields `nodeSelector`, `tolerations` and `priorityClassName`. */}}
{{- define "flotilla.scheduling" -}}
{{- range $field, $value := pick . "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The probe of nodes and gateways. There is no liveness probe: it would kill a node that is merely busy, and a node that
cannot continue exits by itself.
*/}}
{{- define "flotilla.readinessProbe" -}}
readinessProbe:
  httpGet: {path: /readyz, port: http, scheme: {{ ternary "HTTP" "HTTPS" (eq .Values.tls.mode "insecure") }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}
