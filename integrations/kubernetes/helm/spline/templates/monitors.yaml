{{- if .Values.scraperSecret }}
{{- range list (dict "pod" "data" "job" "gateway" "port" 9710) (dict "pod" "storage" "job" "mds" "port" 9701) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "spline.meta" (list $ .pod) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "spline.selector" .pod | nindent 6 }}
  podMetricsEndpoints:
    - authorization:
        credentials: {name: {{ quote $.Values.scraperSecret }}, key: token}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, replacement: "$1:{{ .port }}"}
        # The alert rules rely on the names of the jobs.
        - {targetLabel: job, replacement: spline-{{ .job }}}
        - {action: labeldrop, regex: container}
{{- end }}
{{- end }}
