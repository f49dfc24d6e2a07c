# Keeps the mounts of shared volumes while the data pod is replaced. So an upgrade leaves it alone.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "spline.meta" (list . "holder") | nindent 2 }}
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "spline.selector" "holder" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "holder" | nindent 8 }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- include "spline.seLinux" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {{ toJson .Values.nodes.selector }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      containers:
        - name: holder
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.ready" . | nindent 10 }}
          args: [holder]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {{ toJson (.Values.nodes.holderResources | default dict) }}
          volumeMounts:
            - {name: mounts, mountPath: /run/spline/csi/mounts}
      volumes:
        # Not the directory above, which has the sockets of the gateway.
        - name: mounts
          hostPath: {path: /run/spline-kubernetes/csi/mounts, type: DirectoryOrCreate}
