{{- if .Values.storage.nodes }}
{{- $storage := .Values.storage }}
{{- if lt (len $storage.nodes) (int (max $storage.replicas $storage.metadataServers)) }}
{{- fail (printf "storage.nodes has %d, fewer than storage.replicas or storage.metadataServers: add nodes, or set both to 1 for a test without redundancy" (len $storage.nodes)) }}
{{- end }}
# The first node writes the controller's token here. It outlives the release, and so tells a later
# installation that the cluster exists.
apiVersion: v1
kind: Secret
metadata:
  {{- include "spline.meta" (list . "token") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "spline.meta" (list . "storage") | nindent 2 }}
data:
  nodes: |
    {{- range $at, $name := $storage.nodes }}
    {{ $name }} {{ lt $at (int $storage.metadataServers) | ternary "mds" "chunkserver" }}
    {{- end }}
  mds.toml: |
    replicas = {{ $storage.replicas }}
    trash_time = {{ $storage.trashTime | quote }}
    {{- if and .Values.scraperSecret (not (contains "metrics_listen" .Values.config.mds)) }}
    metrics_listen = "0.0.0.0:9701"
    {{- end }}
    {{- .Values.config.mds | nindent 4 }}
  chunkserver.toml: {{ .Values.config.chunkserver | quote }}
  fileserver.toml: |
    key_dir = "/etc/spline-keys"
    {{- .Values.config.fileserver | default "" | nindent 4 }}
  api.toml: {{ .Values.config.api | quote }}
  {{- if not $storage.workerSecret }}
  worker.toml: ""
  {{- end }}
---
# One node at a time is replaced, and its new pod is ready only when the cluster is healthy again.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "spline.meta" (list . "storage") | nindent 2 }}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels:
      {{- include "spline.selector" "storage" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "storage" | nindent 8 }}
      annotations:
        checksum/config: {{ list (omit .Values.config "gateway") $storage.trashTime $storage.metadataServers | toJson | print .Values.scraperSecret | sha256sum | quote }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- include "spline.seLinux" . | nindent 6 }}
      serviceAccountName: spline-storage
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: Default
      terminationGracePeriodSeconds: 120
      tolerations: {{ toJson $storage.tolerations }}
      affinity:
        {{- include "spline.onStorageNodes" . | nindent 8 }}
      containers:
        - name: storage
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.ready" . | nindent 10 }}
          {{- include "spline.env" . | nindent 10 }}
          args:
            - storage
            - --node=$(NODE)
            - --address=$(ADDRESS)
            - --prefix={{ .Values.volumePrefix }}
            - --host-prefix={{ .Values.hostPrefix }}
            - --token-secret=spline-token
            - --data-account=spline-data
            - --storage-account=spline-storage
            {{- range $at, $_ := $storage.disks }}
            - --disk=/disks/{{ $at }}
            {{- end }}
            {{- if include "spline.isGuarded" . }}
            - --health-file=/run/spline-health/healthy
            {{- end }}
            {{- if .Values.metrics }}
            - --metrics-listen=0.0.0.0:9762
            {{- end }}
          securityContext:
            {{- if (.Values.rdma).enabled }}
            privileged: true
            {{- else }}
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE, FOWNER, IPC_LOCK]}
            {{- end }}
            # The runtimes' default profiles forbid io_uring.
            seccompProfile: {type: Unconfined}
          resources: {{ toJson $storage.resources }}
          volumeMounts:
            - {name: run, mountPath: /run/spline}
            - {name: health, mountPath: /run/spline-health}
            - {name: state, mountPath: /var/lib/spline}
            - {name: config, mountPath: /etc/spline, readOnly: true}
            - {name: keys, mountPath: /etc/spline-keys, readOnly: true}
            {{- range $at, $_ := $storage.disks }}
            - {name: disk{{ $at }}, mountPath: /disks/{{ $at }}}
            {{- end }}
      volumes:
        - name: run
          emptyDir: {}
        {{- include "spline.healthVolume" . | nindent 8 }}
        - name: state
          hostPath:
            path: {{ printf "%s/storage" .Values.nodes.stateDir | quote }}
            type: DirectoryOrCreate
        - name: keys
          secret: {secretName: spline-keys, optional: true, defaultMode: 0400}
        - name: config
          projected:
            defaultMode: 0600
            sources:
              - configMap: {name: spline-storage}
              {{- with $storage.workerSecret }}
              - secret: {name: {{ quote . }}, items: [{key: worker.toml, path: worker.toml}]}
              {{- end }}
        {{- range $at, $path := $storage.disks }}
        - name: disk{{ $at }}
          hostPath: {path: {{ quote $path }}, type: DirectoryOrCreate}
        {{- end }}
{{- end }}
