{{- if .Values.gateways.replicas }}
{{- $name := printf "%s-gateway" (include "flotilla.name" .) }}
{{- $selector := printf "%s\napp.kubernetes.io/component: gateway" (include "flotilla.selector" .) }}
{{- $address := .Values.gateways.advertise | default (include "flotilla.gatewayAddress" .) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  replicas: {{ .Values.gateways.replicas }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $selector | nindent 8 }}
        {{- range $key, $value := .Values.gateways.podLabels }}
        {{ $key }}: {{ quote $value }}
        {{- end }}
      {{- with .Values.gateways.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- include "flotilla.scheduling" .Values.gateways | indent 6 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          # Counts only the pods of the same revision, which remain after a rolling update.
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
      terminationGracePeriodSeconds: {{ add 60 $.Values.drainConnectionWaitSeconds }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          args:
            - gateway
            {{- range .Values.gateways.args }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "flotilla.securityEnv" . | nindent 12 }}
            {{- include "flotilla.httpHostsEnv" . | indent 12 }}
            - {name: FLOTILLA_LOCALITY, value: "region={{ .Values.region }}"}
            - {name: FLOTILLA_JOIN, value: {{ include "flotilla.join" . | quote }}}
            - {name: FLOTILLA_LISTEN, value: "0.0.0.0:26257"}
            - {name: FLOTILLA_ADVERTISE, value: {{ quote $address }}}
            - {name: FLOTILLA_SQL_LISTEN, value: "0.0.0.0:5432"}
            {{- include "flotilla.etcdEnv" (list . (regexReplaceAll ":[0-9]+$" $address "")) | indent 12 }}
            - {name: FLOTILLA_HTTP, value: "0.0.0.0:26280"}
            # Keeps serving until the Service has stopped sending new connections.
            - {name: FLOTILLA_DRAIN_WAIT, value: 5s}
            - {name: FLOTILLA_DRAIN_CONNECTION_WAIT, value: "{{ int $.Values.drainConnectionWaitSeconds }}s"}
            {{- include "flotilla.tracesEnv" . | indent 12 }}
            {{- range .Values.gateways.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 26257}
            - {name: sql, containerPort: 5432}
            {{- include "flotilla.etcdContainerPorts" . | indent 12 }}
            - {name: http, containerPort: 26280}
          {{- include "flotilla.readinessProbe" . | nindent 10 }}
          {{- include "flotilla.resources" .Values.gateways | nindent 10 }}
          volumeMounts:
            {{- include "flotilla.certsMount" . | nindent 12 }}
            # For the SQL statements that spill to disk.
            - {name: spill, mountPath: /var/tmp}
      volumes:
        - {name: spill, emptyDir: {}}
        {{- include "flotilla.certsVolume" (list . "node") | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- with .Values.gateways.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.gateways.service.type }}
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 26257, targetPort: client}
    - {name: sql, port: 5432, targetPort: sql}
    {{- include "flotilla.etcdServicePorts" . | indent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
