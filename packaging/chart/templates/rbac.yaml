apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
{{- if eq .Values.zones.source "node" }}
{{- $role := printf "%s:%s" .Release.Namespace (include "skerry.name" .) | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "skerry.selector" . | nindent 4 }}
rules:
  - {apiGroups: [''], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "skerry.selector" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "skerry.name" . }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
