{{- if .Values.bench.enabled }}
{{- $address := ternary "flotilla.gatewayAddress" "flotilla.clientAddress" (gt (int .Values.gateways.replicas) 0) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flotilla.name" . }}-bench-{{ .Release.Revision }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: bench
spec:
  # A failed run is a result.
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "flotilla.selector" . | nindent 8 }}
        app.kubernetes.io/component: bench
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- include "flotilla.scheduling" .Values.bench | indent 6 }}
      restartPolicy: Never
      containers:
        - name: bench
          {{- include "flotilla.container" . | nindent 10 }}
          # The Job may start before the cluster is ready.
          command: [sh, -c, 'flotilla ready --wait && exec flotilla-bench "$@"', flotilla-bench]
          args: {{ toJson .Values.bench.args }}
          env:
            {{- include "flotilla.securityEnv" . | nindent 12 }}
            - {name: FLOTILLA_HOST, value: {{ include $address . | quote }}}
            # Sends requests directly to the leaders. It has no effect on a connection to a gateway.
            - {name: FLOTILLA_DISCOVERY, value: always}
          {{- include "flotilla.resources" .Values.bench | nindent 10 }}
          volumeMounts:
            {{- include "flotilla.certsMount" . | nindent 12 }}
      volumes:
        {{- include "flotilla.certsVolume" (list . "root") | nindent 8 }}
{{- end }}
