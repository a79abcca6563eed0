{{- $name := include "flotilla.name" . }}
{{- $labels := merge (include "flotilla.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.podMonitor }}
{{- $secret := printf "%s-metrics" (include "flotilla.clientSecretPrefix" .) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, gateway]}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      {{- if ne .Values.tls.mode "insecure" }}
      scheme: https
      tlsConfig:
        # Prometheus connects to the address of the pod, which is not in the certificate.
        serverName: localhost
        ca: {configMap: {name: {{ include "flotilla.caConfigMap" . }}, key: ca.crt}}
        cert: {secret: {name: {{ $secret }}, key: tls.crt}}
        keySecret: {name: {{ $secret }}, key: tls.key}
      {{- end }}
      # The alert rules and the dashboard expect these jobs. Unlike its address, the name of a node's pod is stable.
      relabelings:
        - {targetLabel: job, replacement: flotilla}
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: gateway
          targetLabel: job
          replacement: flotilla-gateway
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  groups:
    {{- (fromYaml .).groups | required "monitoring.rules must be a Prometheus rule file" | toYaml | nindent 4 }}
{{- end }}
