{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "skerry.name" . }}
{{- if not .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "skerry.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "skerry.metadata" (list . "-ca") | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }}-ca
  secretName: {{ $name }}-ca
  duration: 87600h
  # With a new key, renewed certificates and the others would not trust each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "skerry.metadata" (list . "-ca") | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
{{- range $role := list "node" "admin" "client" "metrics" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "skerry.metadata" (list $ (print "-" $role)) | nindent 2 }}
spec:
  commonName: skerry-{{ $role }}
  secretName: {{ $name }}-{{ $role }}-tls
  duration: {{ $.Values.tls.duration }}
  renewBefore: {{ div (trimSuffix "h" $.Values.tls.duration | atoi) 2 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ $.Values.tls.issuerRef | default (dict "name" (print $name "-ca")) | toJson }}
  {{- if eq $role "node" }}
  usages: [digital signature, client auth, server auth]
  dnsNames:
    - '*.{{ include "skerry.domain" $ }}'
    - {{ $name }}
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    # For `kubectl port-forward`.
    - localhost
    {{- range $.Values.tls.extraDnsNames }}
    - {{ quote . }}
    {{- end }}
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
{{- end }}
{{- end }}
