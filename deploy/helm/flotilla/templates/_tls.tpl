{{/* In every TLS mode, pods get their certificates from the same ConfigMap and Secrets. Only the creator differs. */}}

{{- define "flotilla.caConfigMap" -}}
{{ .Values.tls.caConfigMap | default (printf "%s-ca" (include "flotilla.name" .)) }}
{{- end }}

{{- define "flotilla.nodeSecret" -}}
{{ .Values.tls.nodeSecret | default (printf "%s-node" (include "flotilla.name" .)) }}
{{- end }}

{{- define "flotilla.clientSecretPrefix" -}}
{{ .Values.tls.clientSecretPrefix | default (printf "%s-client" (include "flotilla.name" .)) }}
{{- end }}

{{/*
The certificates to issue, as a JSON object that maps the name of each Secret to its `authority` (node or client), its
`commonName` and its `dnsNames`. The wildcards cover nodes that are added later.
*/}}
{{- define "flotilla.certificates" -}}
{{- $names := list "localhost" }}
{{- range list "flotilla.headlessDomain" "flotilla.advertiseDomain" }}
{{- $names = append $names (printf "*.%s" (include . $)) }}
{{- end }}
{{- range list (include "flotilla.name" .) (printf "%s-gateway" (include "flotilla.name" .)) }}
{{- $short := printf "%s.%s" . $.Release.Namespace }}
{{- $full := printf "%s.%s" . (include "flotilla.serviceDomain" $) }}
{{- $names = concat $names (list . $short (printf "%s.svc" $short) $full) }}
{{- end }}
{{- with .Values.gateways.advertise }}
{{- $names = append $names (regexReplaceAll ":[0-9]+$" . "") }}
{{- end }}
{{- $node := dict "authority" "node" "commonName" "node" "dnsNames" (concat $names .Values.tls.extraNames | uniq) }}
{{- $certificates := dict (include "flotilla.nodeSecret" .) $node }}
{{- range concat (list "root" "metrics") .Values.tls.users }}
{{- $secret := printf "%s-%s" (include "flotilla.clientSecretPrefix" $) (replace "_" "-" .) }}
{{- $_ := set $certificates $secret (dict "authority" "client" "commonName" . "dnsNames" list) }}
{{- end }}
{{- toJson $certificates }}
{{- end }}

{{/*
The volume `certs`, with the CA bundles, their revocation lists, and at most one certificate. Takes a list of the root
context and `node`, `root` or `none`. Kubernetes updates the files when the objects change, and nodes reload them
without a restart.
*/}}
{{- define "flotilla.certsVolume" -}}
{{- $root := first . }}
{{- $isNode := eq (last .) "node" }}
{{- $file := ternary "node" "client.root" $isNode }}
{{- $rootSecret := printf "%s-root" (include "flotilla.clientSecretPrefix" $root) -}}
- name: certs
  {{- if eq $root.Values.tls.mode "insecure" }}
  emptyDir: {}
  {{- else }}
  projected:
    # 0440: Flotilla rejects a key that everybody can read.
    defaultMode: 288
    sources:
      - configMap:
          name: {{ include "flotilla.caConfigMap" $root }}
          items: [{key: ca.crt, path: ca.crt}, {key: client-ca.crt, path: client-ca.crt}]
      # No chart renders this ConfigMap, so that `helm rollback` cannot undo a revocation.
      - configMap:
          name: {{ include "flotilla.name" $root }}-crl
          optional: true
          items: [{key: ca.crl, path: ca.crl}, {key: client-ca.crl, path: client-ca.crl}]
      {{- if ne (last .) "none" }}
      - secret:
          name: {{ ternary (include "flotilla.nodeSecret" $root) $rootSecret $isNode }}
          items: [{key: tls.crt, path: {{ $file }}.crt}, {key: tls.key, path: {{ $file }}.key}]
      {{- end }}
  {{- end }}
{{- end }}

{{- define "flotilla.certsMount" -}}
- {name: certs, mountPath: /etc/flotilla/certs, readOnly: true}
{{- end }}

{{- define "flotilla.securityEnv" -}}
{{- if eq .Values.tls.mode "insecure" -}}
- {name: FLOTILLA_INSECURE, value: "true"}
{{- else -}}
- {name: FLOTILLA_CERTS_DIR, value: /etc/flotilla/certs}
{{- end }}
{{- end }}
