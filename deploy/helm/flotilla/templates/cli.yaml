{{/* An idle pod with root's certificate. Takes a list of the root context and the argument of `sleep`. */}}
{{- define "flotilla.cliPod" -}}
{{- $duration := last . }}
{{- with first . -}}
metadata:
  labels:
    {{- include "flotilla.selector" . | nindent 4 }}
    app.kubernetes.io/component: {{ ternary "cli" "temporary-cli" (eq $duration "infinity") }}
spec:
  {{- include "flotilla.pod" . | nindent 2 }}
  {{- include "flotilla.scheduling" .Values.cli | indent 2 }}
  restartPolicy: {{ ternary "Always" "Never" (eq $duration "infinity") }}
  # As the first process of its container, `sleep` ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  containers:
    - name: cli
      {{- include "flotilla.container" . | nindent 6 }}
      command: [sleep, {{ quote $duration }}]
      env:
        {{- include "flotilla.securityEnv" . | nindent 8 }}
        # The Service has no endpoints while no node is ready, as after the loss of a majority. The other addresses
        # keep commands such as `node ls` and `recover` working then.
        {{- $hosts := list (include "flotilla.clientAddress" .) }}
        {{- range splitList " " (include "flotilla.seeds" .) }}
        {{- $hosts = append $hosts (printf "%s:26257" .) }}
        {{- end }}
        - {name: FLOTILLA_HOST, value: {{ join "," $hosts | quote }}}
        # Some commands query every node.
        - {name: FLOTILLA_DISCOVERY, value: always}
        # For the history of `flotilla sql`.
        - {name: HOME, value: /tmp}
      {{- include "flotilla.resources" (dict "cpu" "10m" "memory" "256Mi") | nindent 6 }}
      workingDir: /tmp
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- include "flotilla.certsMount" . | nindent 8 }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- include "flotilla.certsVolume" (list . "root") | nindent 4 }}
{{- end }}
{{- end }}
---
# Never runs by itself. The scripts next to the chart create a Job from it, and delete that Job when they exit.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "flotilla.name" . }}-cli
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: cli
spec:
  suspend: true
  schedule: "@yearly"
  jobTemplate:
    spec:
      backoffLimit: 0
      # Removes the Job of a script that was killed.
      ttlSecondsAfterFinished: 0
      template:
        {{- include "flotilla.cliPod" (list . (int .Values.cli.lifetimeSeconds | toString)) | nindent 8 }}
{{- if .Values.cli.enabled }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "flotilla.name" . }}-cli
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: cli
spec:
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
      app.kubernetes.io/component: cli
  template:
    {{- include "flotilla.cliPod" (list . "infinity") | nindent 4 }}
{{- end }}
