{{- if eq (empty .Values.external.mds) (empty .Values.storage.nodes) }}
{{- fail "set either external.mds, for a cluster that you have, or storage.nodes, for a new one on these nodes" }}
{{- end }}
{{- if and .Values.tenant .Values.storage.nodes }}
{{- fail "a tenant belongs to a cluster outside of Kubernetes: set external.mds, and not storage.nodes" }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.spline.io
spec:
  # The cluster gives a volume to one node at a time by itself, so there is nothing to detach.
  attachRequired: false
  # Only for older node plugins: this one applies fsGroup itself.
  fsGroupPolicy: File
  storageCapacity: true
  volumeLifecycleModes: [Persistent]
{{- range $name, $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name | quote }}
  {{- if $class.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: csi.spline.io
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ $class.volumeBindingMode | default "Immediate" }}
{{- with $class.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with $class.parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- end }}
