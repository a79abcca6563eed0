{{- define "flotilla.initPod" -}}
metadata:
  labels:
    {{- include "flotilla.selector" . | nindent 4 }}
    app.kubernetes.io/component: init
spec:
  {{- include "flotilla.pod" . | nindent 2 }}
  {{- include "flotilla.scheduling" .Values.cli | indent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: init
      {{- include "flotilla.container" . | nindent 6 }}
      args:
        - init
        # The client Service has no ready node yet.
        - --host={{ include "flotilla.seeds" . | splitList " " | first }}:26257
        - --timeout=10m
        {{- range $setting, $value := .Values.init.settings }}
        - {{ printf "--set=%s=%s" $setting (toJson $value | trimAll "\"") | quote }}
        {{- end }}
      env:
        {{- include "flotilla.securityEnv" . | nindent 8 }}
      {{- include "flotilla.resources" (dict "cpu" "10m" "memory" "128Mi") | nindent 6 }}
      volumeMounts:
        {{- include "flotilla.certsMount" . | nindent 8 }}
  volumes:
    {{- include "flotilla.certsVolume" (list . "root") | nindent 4 }}
{{- end }}

{{- if .Values.init.enabled }}
{{- $pod := include "flotilla.initPod" . }}
# Not a Helm hook: `helm install --wait` runs hooks after the pods are ready, and they are not ready before this Job has
# run. The pod template of a Job cannot change, so a different one gets a new name. Repeating `init` changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flotilla.name" . }}-init-{{ sha256sum $pod | trunc 6 }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: init
spec:
  # The nodes of other regions may be installed much later.
  backoffLimit: 1000
  template:
    {{- $pod | nindent 4 }}
{{- end }}
