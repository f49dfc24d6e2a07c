# The node plugin. It mounts and formats, and serves no requests of volumes.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "spline.meta" (list . "node") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "spline.selector" "node" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "node" | nindent 8 }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {{ toJson .Values.nodes.selector }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      containers:
        - name: node
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.env" . | nindent 10 }}
          args:
            - node
            - --node=$(NODE)
            - {{ printf "--kubelet-dir=%s" .Values.nodes.kubeletDir | quote }}
            - --volumes-max={{ .Values.nodes.volumesMax }}
            {{- if .Values.metrics }}
            - --metrics-listen=0.0.0.0:9760
            {{- end }}
          securityContext: {privileged: true}
          resources: {{ toJson .Values.nodes.pluginResources }}
          volumeMounts:
            - {name: run, mountPath: /run/spline}
            - {name: dev, mountPath: /dev}
            - name: kubelet
              mountPath: {{ .Values.nodes.kubeletDir | quote }}
              mountPropagation: Bidirectional
      volumes:
        {{- include "spline.runVolume" . | nindent 8 }}
        - name: dev
          hostPath: {path: /dev}
        - name: kubelet
          hostPath: {path: {{ .Values.nodes.kubeletDir | quote }}, type: Directory}
