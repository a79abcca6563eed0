{{- if .Values.cli.enabled }}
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
    metadata:
      labels:
        {{- include "flotilla.selector" . | nindent 8 }}
        app.kubernetes.io/component: cli
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- include "flotilla.scheduling" .Values.cli | indent 6 }}
      # As the first process of its container, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      containers:
        - name: cli
          {{- include "flotilla.container" . | nindent 10 }}
          command: [sleep, infinity]
          env:
            {{- include "flotilla.securityEnv" . | nindent 12 }}
            - {name: FLOTILLA_HOST, value: {{ include "flotilla.clientAddress" . | quote }}}
            # Some commands query every node.
            - {name: FLOTILLA_DISCOVERY, value: always}
            # For the history of `flotilla sql`.
            - {name: HOME, value: /tmp}
          # Helm does not wait for a StatefulSet with the strategy OnDelete. With this probe, `helm install --wait`
          # returns only when the cluster serves requests. `kubectl exec` also works while the pod is not ready.
          readinessProbe:
            exec: {command: [flotilla, ready]}
            periodSeconds: 5
            timeoutSeconds: 10
          {{- include "flotilla.resources" (dict "cpu" "10m" "memory" "256Mi") | nindent 10 }}
          workingDir: /tmp
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "flotilla.certsMount" . | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "flotilla.certsVolume" (list . "root") | nindent 8 }}
{{- end }}
