{{- /*
Creates the CAs and certificates that do not exist yet, and renders the others as they are in the cluster. No pod mounts
the Secrets with the keys of the CAs.
*/}}
{{- if eq .Values.tls.mode "generated" }}
{{- $options := .Values.tls.generated }}
{{- $configMap := include "flotilla.caConfigMap" . }}
{{- $signers := dict }}
{{- $bundles := dict "node" "" "client" "" }}

{{- range $generation := $options.authorities }}
{{- $secret := printf "%s-ca-%s" (include "flotilla.name" $) $generation }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace $secret).data | default dict }}
{{- range $authority := list "node" "client" }}
{{- $crt := printf "%s-ca.crt" $authority }}
{{- $key := printf "%s-ca.key" $authority }}
{{- if not (hasKey $data $crt) }}
{{- $subject := printf "Flotilla %s CA %s" $authority $generation }}
{{- $new := genCAWithKey $subject (int $options.authorityLifetimeDays) (genPrivateKey "ecdsa") }}
{{- $data = merge $data (dict $crt (b64enc $new.Cert) $key (b64enc $new.Key)) }}
{{- end }}
{{- $_ := set $bundles $authority (print (get $bundles $authority) (get $data $crt | b64dec)) }}
{{- if not (hasKey $signers $authority) }}
{{- $_ := set $signers $authority (buildCustomCert (get $data $crt) (get $data $key)) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
  annotations:
    # Like the volumes, the CAs outlive the release.
    helm.sh/resource-policy: keep
# The API server rejects a replacement, such as one from `helm template`, which cannot see the existing Secret.
immutable: true
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}

{{- /* Nodes reject the revocation list of a CA that is not in their bundle. The script `revoke` records its CA. */}}
{{- $lists := printf "%s-crl" (include "flotilla.name" .) }}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace $lists).data }}
{{- if and .authority (not (has .authority $options.authorities)) }}
{{- $message := "the ConfigMap %s belongs to the CA '%s', which is being removed: delete it first" }}
{{- fail (printf $message $lists .authority) }}
{{- end }}
{{- end }}

{{- with (lookup "v1" "ConfigMap" .Release.Namespace $configMap).data }}
{{- if not (contains $signers.node.Cert (get . "ca.crt")) }}
{{- $message := "the running nodes do not trust the CA '%s': add it at the end of tls.generated.authorities first" }}
{{- fail (printf $message (first $options.authorities)) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $configMap }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
data:
  ca.crt: {{ quote $bundles.node }}
  client-ca.crt: {{ quote $bundles.client }}

{{- range $secret, $wanted := include "flotilla.certificates" . | fromJson }}
{{- $signer := get $signers $wanted.authority }}
{{- $days := int $.Values.tls.lifetimeDays }}
{{- $inputs := list $wanted $signer.Cert $days $options.serial | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- $data := $existing.data }}
{{- if ne (dig "metadata" "annotations" "flotilla/inputs" "" $existing) $inputs }}
{{- $addresses := ternary (list "127.0.0.1") list (eq $wanted.authority "node") }}
{{- $new := genSignedCertWithKey $wanted.commonName $addresses $wanted.dnsNames $days $signer (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
  annotations:
    # The certificate is reissued when this hash of its names, CA, lifetime and serial changes.
    flotilla/inputs: {{ quote $inputs }}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
