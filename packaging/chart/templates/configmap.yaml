apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
data:
  skerry.toml: |
    {{- include "skerry.config" . | trim | nindent 4 }}
