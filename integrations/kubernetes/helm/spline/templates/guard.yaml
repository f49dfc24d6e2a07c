{{- if include "spline.isGuarded" . }}
{{- $storage := .Values.storage }}
# A drain evicts no pod of a DaemonSet, so these stand in for the storage pods. One that is evicted
# waits for its node, and keeps the budget spent until the cluster is healthy there.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "spline.meta" (list . "guard") | nindent 2 }}
spec:
  replicas: {{ len $storage.nodes }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  # None: an upgrade of the storage pods may take hours.
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels:
      {{- include "spline.selector" "guard" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "guard" | nindent 8 }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- include "spline.seLinux" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # None for all taints or for Kubernetes' own: it would return to a cordoned node.
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        {{- range $storage.tolerations }}
        {{- if and .key (not (hasPrefix "node.kubernetes.io/" (.key | default ""))) }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      affinity:
        {{- include "spline.onStorageNodes" . | nindent 8 }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "spline.selector" "guard" | nindent 18 }}
      containers:
        - name: guard
          {{- include "spline.image" . | nindent 10 }}
          {{- include "spline.unprivileged" . | nindent 10 }}
          command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          # The node's storage pod writes this file every 5 s while the cluster is healthy.
          readinessProbe:
            exec:
              command:
                - sh
                - -ec
                - at=$(stat -c %Y /run/spline-health/healthy); [ $(date +%s) -lt $((at + 15)) ]
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 1
          resources:
            requests: {cpu: 5m, memory: 8Mi}
          volumeMounts:
            - {name: health, mountPath: /run/spline-health, readOnly: true}
      volumes:
        {{- include "spline.healthVolume" . | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "spline.meta" (list . "guard") | nindent 2 }}
spec:
  maxUnavailable: 1
  # While the cluster is not healthy no guard is ready, and none may go.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      {{- include "spline.selector" "guard" | nindent 6 }}
{{- end }}
