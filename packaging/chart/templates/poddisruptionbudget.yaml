{{- if .Values.podDisruptionBudget }}
# One budget for both StatefulSets, because a region may have replicas in both.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "skerry.selector" . | nindent 6 }}
{{- end }}
