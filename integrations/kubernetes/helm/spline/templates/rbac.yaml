{{- define "spline.rules.controller" -}}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch]}
- {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list, watch]}
- {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get]}
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents]
  verbs: [get, list, watch, patch]
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshotcontents]
  verbs: [list, watch, patch]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshotcontents/status]
  verbs: [patch]
{{- end }}

{{- define "spline.rules.controller.namespace" -}}
- {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [create, patch]}
- {apiGroups: [""], resources: [secrets], resourceNames: [spline-token], verbs: [get]}
{{- end }}

{{- define "spline.rules.join" -}}
- {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [create, get]}
- {apiGroups: [""], resources: [nodes], verbs: [get]}
{{- end }}

{{- define "spline.rules.data.namespace" -}}
- {apiGroups: [""], resources: [pods], verbs: [get]}
{{- end }}

{{- define "spline.rules.signer" -}}
- {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [list, watch]}
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
  verbs: [patch]
- apiGroups: [certificates.k8s.io]
  resources: [signers]
  resourceNames: [csi.spline.io/host]
  verbs: [approve, sign]
- {apiGroups: [""], resources: [nodes], verbs: [list]}
{{- end }}

{{- define "spline.rules.signer.namespace" -}}
- {apiGroups: [""], resources: [secrets], resourceNames: [spline-signer-tokens], verbs: [get]}
- {apiGroups: [""], resources: [secrets], resourceNames: [spline-signer-key], verbs: [get, patch]}
{{- end }}

{{- define "spline.rules.storage.namespace" -}}
- {apiGroups: [""], resources: [secrets], resourceNames: [spline-token], verbs: [get, patch]}
{{- end }}

{{- $join := include "spline.rules.join" . }}
{{- $signer := include "spline.rules.signer" . }}
{{ include "spline.account" (list . "controller" (include "spline.rules.controller" .) (include "spline.rules.controller.namespace" .)) }}
---
{{ include "spline.account" (list . "data" $join (include "spline.rules.data.namespace" .)) }}
---
{{- if .Values.storage.nodes }}
{{ include "spline.account" (list . "storage" (printf "%s\n%s" $join $signer) (include "spline.rules.storage.namespace" .)) }}
{{- else }}
{{ include "spline.account" (list . "signer" $signer (include "spline.rules.signer.namespace" .)) }}
{{- end }}
