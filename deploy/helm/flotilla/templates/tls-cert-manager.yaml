{{- if eq .Values.tls.mode "cert-manager" }}
{{- $issuers := dict "node" .Values.tls.certManager.nodeIssuer "client" .Values.tls.certManager.clientIssuer }}
{{- if or (not $issuers.node.name) (not $issuers.client.name) (deepEqual $issuers.node $issuers.client) }}
{{- fail "tls.certManager: nodeIssuer and clientIssuer must be different issuers, or a client could act as a node" }}
{{- end }}
{{- range $secret, $wanted := include "flotilla.certificates" . | fromJson }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{ get $issuers $wanted.authority | toJson }}
  commonName: {{ quote $wanted.commonName }}
  duration: {{ mul $.Values.tls.lifetimeDays 24 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  {{- if eq $wanted.authority "node" }}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{ toJson $wanted.dnsNames }}
  ipAddresses: [127.0.0.1]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
{{- end }}
{{- end }}
