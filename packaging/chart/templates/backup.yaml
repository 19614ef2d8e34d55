{{- define "skerry.ctl" -}}
{{ include "skerry.container" . }}
resources: {requests: {cpu: 10m, memory: 128Mi}, limits: {memory: 128Mi}}
{{- if ne .Values.tls.source "insecure" }}
volumeMounts: [{name: certs, mountPath: /etc/skerry/certs, readOnly: true}]
{{- end }}
{{- end }}

{{- if .Values.backup.url }}
# Only sets the schedule. The scheduler that leads makes the backups, and a failure shows in the cluster's health.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "skerry.metadata" (list . "-backup-schedule") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    metadata:
      # Another name than the servers', which the Services and the disruption budget select.
      {{- $labels := dict "app.kubernetes.io/name" "skerry-ctl" "app.kubernetes.io/instance" .Release.Name }}
      labels: {{- merge $labels .Values.podLabels | toYaml | nindent 8 }}
    spec:
      {{- include "skerry.pod" . | nindent 6 }}
      restartPolicy: Never
      nodeSelector: {{ toJson .Values.nodes.nodeSelector }}
      {{- with .Values.nodes.nodeAffinity }}
      affinity:
        nodeAffinity: {{ toJson . }}
      {{- end }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      initContainers:
        - name: wait
          args: [ctl, ready, --wait=600]
          {{- include "skerry.ctl" . | nindent 10 }}
      containers:
        - name: schedule
          args:
            - ctl
            - backup
            - every
            - {{ .Values.backup.every }}
            - {{ quote .Values.backup.url }}
            {{- with .Values.backup.keep }}
            - --keep={{ . }}
            {{- end }}
            {{- if .Values.backup.keySecret }}
            - --key-file=/etc/skerry/backup/backup.key
            {{- end }}
          {{- include "skerry.ctl" . | nindent 10 }}
      {{- if ne .Values.tls.source "insecure" }}
      volumes:
        {{- include "skerry.certsVolume" (list . "admin") | nindent 8 }}
      {{- end }}
{{- end }}
