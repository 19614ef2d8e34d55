{{- if .Values.networkPolicy.enabled }}
# Probes need no rule: Kubernetes always lets a node reach its own pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "skerry.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        # The servers, and the Job that schedules backups.
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ quote .Release.Name }}
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [skerry, skerry-ctl]}
        {{- range .Values.networkPolicy.from }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
