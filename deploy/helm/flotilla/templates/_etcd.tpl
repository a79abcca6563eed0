{{/* The ports of etcd's API. Each keyspace has one, with the same number on every pod and Service. */}}

{{/* The variables that open the ports. Takes a list of the root context and the host name that clients should dial. */}}
{{- define "flotilla.etcdEnv" -}}
{{- $keyspaces := (first .).Values.etcd.keyspaces | default dict }}
{{- $host := last . }}
{{- $listen := list }}
{{- $advertise := list }}
{{- $owners := dict }}
{{- range $keyspace, $port := $keyspaces }}
{{- $number := toString (int $port) }}
{{- if hasKey $owners $number }}
{{- fail (printf "etcd.keyspaces: give %s and %s different ports" (get $owners $number) $keyspace) }}
{{- end }}
{{- $_ := set $owners $number $keyspace }}
{{- $listen = append $listen (printf "%s=0.0.0.0:%s" $keyspace $number) }}
{{- $advertise = append $advertise (printf "%s=%s:%s" $keyspace $host $number) }}
{{- end }}
{{- if $keyspaces }}
- {name: FLOTILLA_ETCD_LISTEN, value: {{ join "," $listen | quote }}}
- {name: FLOTILLA_ETCD_ADVERTISE, value: {{ join "," $advertise | quote }}}
{{- end }}
{{- end }}

{{/* A port's name has at most 15 characters, so it contains the number and not the keyspace. */}}
{{- define "flotilla.etcdContainerPorts" -}}
{{- range .Values.etcd.keyspaces }}
- {name: etcd-{{ int . }}, containerPort: {{ int . }}}
{{- end }}
{{- end }}

{{/* With a named target, a Service sends connections to a new port only to the pods that have been restarted since. */}}
{{- define "flotilla.etcdServicePorts" -}}
{{- range .Values.etcd.keyspaces }}
- {name: etcd-{{ int . }}, port: {{ int . }}, targetPort: etcd-{{ int . }}}
{{- end }}
{{- end }}
