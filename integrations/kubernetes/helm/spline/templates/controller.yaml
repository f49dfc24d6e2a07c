apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "spline.meta" (list . "controller") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "spline.selector" "controller" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "controller" | nindent 8 }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- include "spline.seLinux" . | nindent 6 }}
      serviceAccountName: spline-controller
      priorityClassName: system-cluster-critical
      # It has no key, and reaches the cluster through the gateway of its node.
      nodeSelector: {{ toJson .Values.nodes.selector }}
      {{- include "spline.controllerTolerations" . | nindent 6 }}
      containers:
        - name: controller
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.ready" . | nindent 10 }}
          {{- include "spline.unprivileged" . | nindent 10 }}
          args:
            - controller
            - --prefix={{ include "spline.prefix" (list . "volumePrefix" "k8s/" "/") }}
            - --token-secret=spline-token
            {{- if .Values.metrics }}
            - --metrics-listen=0.0.0.0:9760
            {{- end }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: run, mountPath: /run/spline, readOnly: true}
      volumes:
        {{- include "spline.runVolume" . | nindent 8 }}
