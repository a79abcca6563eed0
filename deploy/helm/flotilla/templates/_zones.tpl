{{/* Fails if `zones` is invalid in a way that the schema cannot express, or would remove a node that is in use. */}}
{{- define "flotilla.checkZones" -}}
{{- $sets := list }}
{{- $pods := list }}
{{- range .Values.zones }}
{{- $set := printf "%s-%s" (include "flotilla.name" $) .name }}
{{- if gt (len $set) 52 }}
{{- fail (printf "the StatefulSet name %s has more than 52 characters: shorten the release's or the zone's" $set) }}
{{- end }}
{{- if has $set $sets }}
{{- fail (printf "zones: %s is listed twice" .name) }}
{{- end }}
{{- $sets = append $sets $set }}
{{- range until (int .nodes) }}
{{- $pods = append $pods (printf "%s-%d" $set .) }}
{{- end }}
{{- end }}
{{- if not $pods }}
{{- fail "zones: at least one zone must have a node" }}
{{- end }}

{{- /* Scaling down ignores the disruption budget. A node that has been decommissioned is not ready. */}}
{{- range $pod := (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $labels := $pod.metadata.labels | default dict }}
{{- $isOurs := and (hasKey $labels "flotilla/zone") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- if and $isOurs (not (has $pod.metadata.name $pods)) (not $pod.metadata.deletionTimestamp) }}
{{- range $pod.status.conditions }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "zones: these values would remove %s: run `flotilla node decommission` first" $pod.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
