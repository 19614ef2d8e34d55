{{/* The label controller-revision-hash, of at most 63 characters, adds up to 17 to this name. */}}
{{- define "skerry.name" -}}
{{- $name := contains "skerry" .Release.Name | ternary .Release.Name (print .Release.Name "-skerry") }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,45}$" $name) }}
{{- fail (print $name " must begin with a letter, and have no dot and at most 46 characters; rename the release") }}
{{- end }}
{{- $name }}
{{- end }}

{{/* Selects nodes and stores. */}}
{{- define "skerry.selector" -}}
app.kubernetes.io/name: skerry
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Takes the root and the end of the name. Ends with the labels, so that more can follow. */}}
{{- define "skerry.metadata" -}}
{{- $ := first . -}}
name: {{ include "skerry.name" $ }}{{ last . }}
namespace: {{ quote $.Release.Namespace }}
labels:
  {{- include "skerry.selector" $ | nindent 2 }}
  app.kubernetes.io/version: {{ quote $.Chart.AppVersion }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
{{- end }}

{{/* A pod's host name is its own name in this domain. */}}
{{- define "skerry.domain" -}}
{{ include "skerry.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* At most three, so that adding nodes restarts no pod. */}}
{{- define "skerry.schedulers" -}}
{{- range $number := until (int (min 3 .Values.nodes.replicas)) }}
{{- if $number }},{{ end }}{{ include "skerry.name" $ }}-node-{{ $number }}.{{ include "skerry.domain" $ }}:2379
{{- end }}
{{- end }}

{{/* Helm's toToml would write the integers of a values file as floats. */}}
{{- define "skerry.tomlValue" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- $items = append $items (printf "%q = %s" $key (include "skerry.tomlValue" $value)) }}
  {{- end }}
  {{- printf "{ %s }" (join ", " $items) }}
{{- else if kindIs "slice" . }}
  {{- range . }}{{ $items = append $items (include "skerry.tomlValue" .) }}{{ end }}
  {{- printf "[%s]" (join ", " $items) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}

{{- define "skerry.config" -}}
{{- $config := deepCopy .Values.config }}
{{- if .Values.zones.required }}
  {{- if eq .Values.zones.source "none" }}{{ fail "zones.required needs a zones.source" }}{{ end }}
  {{- $config = merge $config (dict "scheduler" (dict "isolation-level" "zone")) }}
{{- end }}
{{- range $section, $keys := $config }}
[{{ $section }}]
{{- range $key, $value := $keys }}
{{ $key }} = {{ include "skerry.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes the root and a role. Returns where the role's files are. */}}
{{- define "skerry.certificate" -}}
{{- $tls := (first .).Values.tls }}
{{- $name := include "skerry.name" (first .) }}
{{- $isOne := eq $tls.source "secret" }}
{{- $secret := $isOne | ternary ($tls.secret | default (print $name "-certs")) (printf "%s-%s-tls" $name (last .)) -}}
secret: {{ $secret }}
file: {{ $isOne | ternary (last .) "tls" }}
caSecret: {{ $tls.caSecret | default $secret }}
{{- end }}

{{/* Takes the root and roles. A volume with the layout of `skerry cert create`, whatever that of the Secrets. */}}
{{- define "skerry.certsVolume" -}}
{{- $ := first . -}}
- name: certs
  projected:
    defaultMode: 0440
    sources:
      {{- range $number, $role := rest . }}
      {{- $it := include "skerry.certificate" (list $ $role) | fromYaml }}
      - secret:
          name: {{ $it.secret }}
          items:
            - {key: {{ $it.file }}.crt, path: {{ $role }}.crt}
            - {key: {{ $it.file }}.key, path: {{ $role }}.key}
      {{- if not $number }}
      - secret:
          name: {{ $it.caSecret }}
          items: [{key: ca.crt, path: ca.crt}]
      - secret:
          name: {{ $it.secret }}
          optional: true
          items: [{key: revoked.crl, path: revoked.crl}]
      {{- end }}
      {{- end }}
{{- end }}

{{/* What all pods share. */}}
{{- define "skerry.pod" -}}
serviceAccountName: {{ include "skerry.name" . }}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What all containers share. Ends with the variables for `skerry ctl`, so that more can follow. */}}
{{- define "skerry.container" -}}
{{- $repository := required "set image.repository: no image is published yet" .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: SKERRY_SCHEDULER_ADDR, value: {{ include "skerry.schedulers" . | quote }}}
  {{- if ne .Values.tls.source "insecure" }}
  - {name: SKERRY_CERTS, value: /etc/skerry/certs}
  {{- end }}
{{- end }}
