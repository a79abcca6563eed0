{{- if .Values.networkPolicy.enabled }}
{{- $release := dict "podSelector" (dict "matchLabels" (include "flotilla.selector" . | fromYaml)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "flotilla.name" . }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector: {{ toJson $release.podSelector }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 26257}, {port: 5432}{{ range .Values.etcd.keyspaces }}, {port: {{ int . }}}{{ end }}]
      from: {{ prepend .Values.networkPolicy.clients $release | toJson }}
    - ports: [{port: 26258}]
      from: {{ prepend .Values.networkPolicy.peers $release | toJson }}
    - ports: [{port: 26280}]
      from: {{ prepend .Values.networkPolicy.monitoring $release | toJson }}
{{- end }}
