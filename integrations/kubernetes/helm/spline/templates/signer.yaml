{{- if .Values.external.mds }}
# The signer writes its key here. Its join token works only once, so this outlives the release.
apiVersion: v1
kind: Secret
metadata:
  {{- include "spline.meta" (list . "signer-key") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "spline.meta" (list . "signer") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "spline.selector" "signer" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "spline.selector" "signer" | nindent 8 }}
    spec:
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      serviceAccountName: spline-signer
      priorityClassName: system-cluster-critical
      nodeSelector: {{ toJson .Values.nodes.selector }}
      {{- include "spline.controllerTolerations" . | nindent 6 }}
      containers:
        - name: signer
          {{- include "spline.container" . | nindent 10 }}
          {{- include "spline.ready" . | nindent 10 }}
          {{- include "spline.unprivileged" . | nindent 10 }}
          args:
            - signer
            - {{ printf "--mds=%s" (join "," .Values.external.mds) | quote }}
            - --token-secret=spline-signer-tokens
            - --key-secret=spline-signer-key
            - --data-account=spline-data
            - --host-prefix={{ include "spline.prefix" (list . "hostPrefix" "k8s-" "-") }}
            {{- with .Values.tenant }}
            - --tenant={{ . }}
            {{- end }}
            {{- if .Values.metrics }}
            - --metrics-listen=0.0.0.0:9760
            {{- end }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/spline}
      volumes:
        - name: state
          emptyDir: {medium: Memory, sizeLimit: 8Mi}
{{- end }}
