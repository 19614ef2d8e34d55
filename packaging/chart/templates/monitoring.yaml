{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "skerry.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    {{- range list "scheduler" "status" }}
    - port: {{ . }}
      interval: {{ $.Values.monitoring.interval }}
      # The alerts need one job for each cluster, and an instance that outlives a pod's address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $.Release.Namespace }}/{{ include "skerry.name" $ }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name], replacement: '$1:{{ . }}'}
      {{- if ne $.Values.tls.source "insecure" }}
      {{- $it := include "skerry.certificate" (list $ "metrics") | fromYaml }}
      scheme: https
      tlsConfig:
        # Prometheus dials addresses, and all pods have the same certificate.
        serverName: {{ include "skerry.name" $ }}-node-0.{{ include "skerry.domain" $ }}
        ca: {secret: {name: {{ $it.caSecret }}, key: ca.crt}}
        cert: {secret: {name: {{ $it.secret }}, key: {{ $it.file }}.crt}}
        keySecret: {name: {{ $it.secret }}, key: {{ $it.file }}.key}
      {{- end }}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Values.monitoring.rules | nindent 2 }}
{{- end }}
