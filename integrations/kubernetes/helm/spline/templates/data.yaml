apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "spline.meta" (list . "data") | nindent 2 }}
data:
  gateway.toml: |
    admin_listen = ""
    key_dir = "/etc/spline-keys"
    {{- if and .Values.scraperSecret (not (contains "metrics_listen" .Values.config.gateway)) }}
    metrics_listen = "0.0.0.0:9710"
    {{- end }}
    {{- .Values.config.gateway | nindent 4 }}
---
# The gateway and the nebds. While this pod is replaced, the volumes of its node pause.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "spline.meta" (list . "data") | nindent 2 }}
spec:
  updateStrategy: {type: {{ .Values.nodes.dataUpdateStrategy }}}
  selector:
    matchLabels:
      {{- include "spline.selector" "data" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "data" | nindent 8 }}
      annotations:
        checksum/config: {{ print .Values.config.gateway .Values.scraperSecret | sha256sum | quote }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      serviceAccountName: spline-data
      # The kernel's NBD driver listens only in the node's own network namespace.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      nodeSelector: {{ toJson .Values.nodes.selector }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      containers:
        - name: data
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.ready" . | nindent 10 }}
          {{- include "spline.env" . | nindent 10 }}
          args:
            - data
            - --node=$(NODE)
            - --pod=$(POD)
            {{- if .Values.metrics }}
            - --metrics-listen=0.0.0.0:9761
            {{- end }}
          securityContext: {privileged: true}
          resources: {{ toJson .Values.nodes.dataResources }}
          volumeMounts:
            - {name: run, mountPath: /run/spline}
            - {name: run-nbd, mountPath: /run/spline-nbd}
            - {name: state, mountPath: /var/lib/spline}
            - {name: config, mountPath: /etc/spline, readOnly: true}
            - {name: keys, mountPath: /etc/spline-keys, readOnly: true}
            - {name: dev, mountPath: /dev}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
      volumes:
        {{- include "spline.runVolume" . | nindent 8 }}
        - name: run-nbd
          hostPath: {path: /run/spline-nbd, type: DirectoryOrCreate}
        - name: state
          hostPath:
            path: {{ printf "%s/data" .Values.nodes.stateDir | quote }}
            type: DirectoryOrCreate
        - name: config
          configMap: {name: spline-data}
        - name: keys
          secret: {secretName: spline-keys, optional: true, defaultMode: 0400}
        - name: dev
          hostPath: {path: /dev}
        - name: modules
          hostPath: {path: /lib/modules}
