{{- $name := include "flotilla.name" . -}}
# Gives each node a DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- with .Values.nodes.serviceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  # Nodes must reach each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flotilla.selector" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - {name: client, port: 26257, targetPort: client}
    - {name: sql, port: 5432, targetPort: sql}
    {{- include "flotilla.etcdServicePorts" . | indent 4 }}
    - {name: peer, port: 26258, targetPort: peer}
    - {name: http, port: 26280, targetPort: http}
---
# Balances client connections over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector:
    {{- include "flotilla.selector" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - {name: client, port: 26257, targetPort: client}
    - {name: sql, port: 5432, targetPort: sql}
    {{- include "flotilla.etcdServicePorts" . | indent 4 }}
