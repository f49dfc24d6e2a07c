{{/* Names are fixed, because a Kubernetes cluster can have the driver only once. */}}

{{/* The head of an object's metadata. Takes the root and the component. */}}
{{- define "spline.meta" -}}
{{- $root := index . 0 -}}
name: spline-{{ index . 1 }}
labels:
  {{- include "spline.selector" (index . 1) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
{{- end }}

{{- define "spline.selector" -}}
app.kubernetes.io/name: spline
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "spline.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "spline.container" -}}
{{ include "spline.image" . }}
command: [spline-csi]
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "spline.ready" -}}
startupProbe:
  exec:
    command: [test, -e, /tmp/ready]
  periodSeconds: 5
  timeoutSeconds: 30
  # A restart would not make it ready sooner.
  failureThreshold: 100000000
{{- end }}

{{- define "spline.env" -}}
env:
  - name: NODE
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  - name: POD
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: ADDRESS
    valueFrom: {fieldRef: {fieldPath: status.hostIP}}
{{- end }}

{{- define "spline.unprivileged" -}}
securityContext:
  runAsUser: 65534
  runAsGroup: 65534
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* For pods that use the node's directories or the data pod's socket, and are not privileged. */}}
{{- define "spline.seLinux" -}}
securityContext: {{ with .Values.seLinuxType }}{seLinuxOptions: {type: {{ quote . }}}}{{ else }}{}{{ end }}
{{- end }}

{{/* Sockets and the state of devices. Apart from that of a gateway outside of Kubernetes. */}}
{{- define "spline.runVolume" -}}
- name: run
  hostPath: {path: /run/spline-kubernetes, type: DirectoryOrCreate}
{{- end }}

{{- define "spline.onStorageNodes" -}}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms:
      {{- range .Values.storage.nodes }}
      - matchFields: [{key: metadata.name, operator: In, values: [{{ quote . }}]}]
      {{- end }}
{{- end }}

{{/* Empty unless there are guard pods. With --reuse-values, drainGuard may be missing. */}}
{{- define "spline.isGuarded" -}}
{{- with .Values.storage }}
{{- if and .nodes (dig "drainGuard" true .) (ge (max .replicas .metadataServers) 3) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Where a storage pod tells its guard that the cluster is healthy. */}}
{{- define "spline.healthVolume" -}}
- name: health
  hostPath: {path: /run/spline-kubernetes/health, type: DirectoryOrCreate}
{{- end }}

{{- define "spline.controllerTolerations" -}}
tolerations:
  {{- with .Values.controller.tolerations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  # Leaves a dead node sooner than after five minutes.
  {{- range list "unreachable" "not-ready" }}
  - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  {{- end }}
{{- end }}

{{/* A service account and its rights. Takes the root, the component, and both lists of rules. */}}
{{- define "spline.account" -}}
{{- $root := index . 0 -}}
{{- $component := index . 1 -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "spline.meta" . | nindent 2 }}
{{- range $kind, $rules := dict "ClusterRole" (index . 2) "Role" (index . 3) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  {{- include "spline.meta" (list $root $component) | nindent 2 }}
rules:
{{ $rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  {{- include "spline.meta" (list $root $component) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: spline-{{ $component }}}
subjects:
  - {kind: ServiceAccount, name: spline-{{ $component }}, namespace: {{ $root.Release.Namespace | quote }}}
{{- end }}
{{- end }}

{{/* A prefix of names. Takes the root, the value's name, its default, and the separator after a tenant. */}}
{{- define "spline.prefix" -}}
{{- $values := (index . 0).Values -}}
{{- $given := get $values (index . 1) -}}
{{- $own := printf "%s%s" ($values.tenant | default "") (index . 3) -}}
{{- if or (not $values.tenant) (hasPrefix $own $given) -}}
{{ $given }}
{{- else if eq $given (index . 2) -}}
{{ $own }}{{ $given }}
{{- else -}}
{{ fail (printf "with this tenant, %s must begin with %s: value=%s" (index . 1) $own $given) }}
{{- end -}}
{{- end }}
