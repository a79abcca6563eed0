# Helm does not wait for a StatefulSet with the strategy OnDelete. This pod is ready only while a node is, so that
# `helm install --wait` returns when the cluster serves requests. It has no credentials.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "flotilla.name" . }}-ready
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: ready
spec:
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
      app.kubernetes.io/component: ready
  template:
    metadata:
      labels:
        {{- include "flotilla.selector" . | nindent 8 }}
        app.kubernetes.io/component: ready
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- include "flotilla.scheduling" .Values.cli | indent 6 }}
      # As the first process of its container, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      containers:
        - name: ready
          {{- include "flotilla.container" . | nindent 10 }}
          command: [sleep, infinity]
          env:
            {{- include "flotilla.securityEnv" . | nindent 12 }}
            - {name: FLOTILLA_HOST, value: {{ include "flotilla.clientAddress" . | quote }}}
          readinessProbe:
            exec: {command: [flotilla, ready]}
            periodSeconds: 5
            timeoutSeconds: 10
          {{- include "flotilla.resources" (dict "cpu" "10m" "memory" "128Mi") | nindent 10 }}
          volumeMounts:
            {{- include "flotilla.certsMount" . | nindent 12 }}
      volumes:
        {{- include "flotilla.certsVolume" (list . "none") | nindent 8 }}
