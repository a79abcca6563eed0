{{- $name := include "flotilla.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "flotilla.advertiseDomain" .) }}
{{- include "flotilla.checkZones" . }}
{{- range $zone := .Values.zones }}
{{- $set := printf "%s-%s" $name $zone.name }}
{{- $nodeSelector := dict "topology.kubernetes.io/zone" $zone.name }}
{{- if hasKey $zone "nodeSelector" }}
{{- $nodeSelector = $zone.nodeSelector }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $zone.nodes }}
  # A node is not ready without a quorum, so pods that started one after another would wait for each other.
  podManagementPolicy: Parallel
  # With RollingUpdate, every zone would stop a node at the same time, regardless of the disruption budget. The script
  # rolling-restart replaces the pods instead (docs/design/adr/0025-kubernetes-rolling-restarts.md).
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "flotilla.selector" $ | nindent 6 }}
      app.kubernetes.io/component: node
      flotilla/zone: {{ quote $zone.name }}
  template:
    metadata:
      labels:
        {{- include "flotilla.selector" $ | nindent 8 }}
        app.kubernetes.io/component: node
        flotilla/zone: {{ quote $zone.name }}
        {{- range $key, $value := $.Values.nodes.podLabels }}
        {{ $key }}: {{ quote $value }}
        {{- end }}
      {{- with $.Values.nodes.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" $ | nindent 6 }}
      {{- include "flotilla.scheduling" (merge (dict "nodeSelector" $nodeSelector) $.Values.nodes) | indent 6 }}
      affinity:
        podAntiAffinity:
          {{- $labels := include "flotilla.selector" $ | fromYaml | merge (dict "app.kubernetes.io/component" "node") }}
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
          {{- if eq $.Values.nodes.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      # After SIGTERM, a node transfers its leaders and finishes its requests, which takes at most about 35 seconds.
      terminationGracePeriodSeconds: {{ add 60 $.Values.drainConnectionWaitSeconds }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" $ | nindent 10 }}
          args:
            - start
            {{- range $.Values.nodes.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "flotilla.securityEnv" $ | nindent 12 }}
            {{- include "flotilla.httpHostsEnv" $ | indent 12 }}
            - {name: FLOTILLA_STORE, value: /var/lib/flotilla/store}
            - {name: FLOTILLA_LOCALITY, value: "region={{ $.Values.region }},dc={{ $zone.name }}"}
            - {name: FLOTILLA_JOIN, value: {{ include "flotilla.join" $ | quote }}}
            - {name: FLOTILLA_LISTEN, value: "0.0.0.0:26257"}
            - {name: FLOTILLA_ADVERTISE, value: "{{ $host }}:26257"}
            - {name: FLOTILLA_PEER_LISTEN, value: "0.0.0.0:26258"}
            - {name: FLOTILLA_PEER_ADVERTISE, value: "{{ $host }}:26258"}
            - {name: FLOTILLA_SQL_LISTEN, value: "0.0.0.0:5432"}
            {{- include "flotilla.etcdEnv" (list $ $host) | indent 12 }}
            - {name: FLOTILLA_HTTP, value: "0.0.0.0:26280"}
            - {name: FLOTILLA_HTTP_ADVERTISE, value: "{{ $host }}:26280"}
            # Keeps serving until the Service has stopped sending new connections.
            - {name: FLOTILLA_DRAIN_WAIT, value: 5s}
            - {name: FLOTILLA_DRAIN_CONNECTION_WAIT, value: "{{ int $.Values.drainConnectionWaitSeconds }}s"}
            # Kubernetes restarts a node that stopped for a disk fault. A marker rejects that start, and this copy of it
            # does not depend on the failed disk.
            - {name: FLOTILLA_FAULT_MARKER_DIR, value: /run/flotilla}
            # Read at each start of the container, so an operator can clear a fault without changing the pod.
            - name: FLOTILLA_CLEAR_FAULT
              valueFrom: {configMapKeyRef: {name: {{ $name }}-clear-fault, key: id, optional: true}}
            {{- include "flotilla.tracesEnv" $ | indent 12 }}
            {{- range $.Values.nodes.env }}
            - {{ toJson . }}
            {{- end }}
          {{- with $.Values.nodes.backupSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: client, containerPort: 26257}
            - {name: sql, containerPort: 5432}
            {{- include "flotilla.etcdContainerPorts" $ | indent 12 }}
            - {name: peer, containerPort: 26258}
            - {name: http, containerPort: 26280}
          {{- include "flotilla.readinessProbe" $ | nindent 10 }}
          {{- include "flotilla.resources" $.Values.nodes | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: fault-marker, mountPath: /run/flotilla}
            {{- if $.Values.nodes.backupClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if $.Values.nodes.backupKeySecret }}
            - {name: backup-keys, mountPath: /etc/flotilla-backup, readOnly: true}
            {{- end }}
            {{- include "flotilla.certsMount" $ | nindent 12 }}
      volumes:
        - {name: fault-marker, emptyDir: {}}
        {{- with $.Values.nodes.backupClaim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with $.Values.nodes.backupKeySecret }}
        - {name: backup-keys, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
        {{- include "flotilla.certsVolume" (list $ "node") | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote $.Values.storage.size }}}}
        {{- with $zone.storageClass | default $.Values.storage.class }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  # One node of all zones together. `maxUnavailable: 1` would be relative to the StatefulSets that have a pod, and so
  # would overlook a zone whose only pod has been evicted and not yet recreated.
  minAvailable: {{ sub (include "flotilla.nodeCount" .) 1 }}
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
