{{- $hasTls := ne .Values.tls.source "insecure" }}
{{- $listen := .Values.listenHost }}
{{- range $component, $set := dict "node" .Values.nodes "store" .Values.stores }}
{{- $isNode := eq $component "node" }}
{{- $labels := include "skerry.selector" $ | fromYaml | merge (dict "app.kubernetes.io/component" $component) }}
{{- $backup := $isNode | ternary $.Values.backup dict }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "skerry.metadata" (list $ (print "-" $component)) | nindent 2 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  replicas: {{ $set.replicas }}
  serviceName: {{ include "skerry.name" $ }}-peers
  # No pod becomes ready alone. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- merge dict $labels $.Values.podLabels | toYaml | nindent 8 }}
      {{- $checksum := dict "checksum/config" (include "skerry.config" $ | sha256sum) }}
      annotations: {{- merge $checksum $.Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "skerry.pod" $ | nindent 6 }}
      automountServiceAccountToken: {{ eq $.Values.zones.source "node" }}
      terminationGracePeriodSeconds: {{ int $.Values.terminationGracePeriodSeconds }}
      nodeSelector: {{ toJson $set.nodeSelector }}
      tolerations: {{ toJson $set.tolerations }}
      affinity:
        {{- with $set.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        podAntiAffinity:
          {{- if eq $.Values.antiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- toYaml $labels | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 10
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "skerry.selector" $ | nindent 20 }}
            # Adds weight to the constraint below, which competes with the scheduler's other preferences.
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {{- toYaml $labels | nindent 20 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          {{- if $.Values.zones.required }}
          minDomains: 3
          {{- end }}
          whenUnsatisfiable: {{ $.Values.zones.required | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- toYaml $labels | nindent 14 }}
      containers:
        - name: skerry
          {{- include "skerry.container" $ | nindent 10 }}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- if eq $.Values.zones.source "pod" }}
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: SKERRY_BACKUP_KEY_FILE, value: /etc/skerry/backup/backup.key}
            {{- end }}
            {{- range $.Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $backup.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          args:
            {{- if $isNode }}
            - node
            - --join=$(SKERRY_SCHEDULER_ADDR)
            - --addr={{ $listen }}:2379
            - --advertise-addr=$(POD).{{ include "skerry.domain" $ }}:2379
            - --data-dir=/data
            {{- else }}
            - server
            - --addr={{ $listen }}:20160
            - --advertise-addr=$(POD).{{ include "skerry.domain" $ }}:20160
            - --data-dir=/data/store
            {{- end }}
            - --config=/etc/skerry/config/skerry.toml
            - {{ $hasTls | ternary "--certs=$(SKERRY_CERTS)" "--insecure" }}
            - --labels=host=$(NODE){{ if eq $.Values.zones.source "pod" }},zone=$(ZONE){{ end }}
            {{- if eq $.Values.zones.source "node" }}
            - --zone-from-node=$(NODE)
            {{- end }}
            - --probe-addr={{ $listen }}:20190
            - --safe-stop-timeout={{ sub $.Values.terminationGracePeriodSeconds 30 }}s
            - --rejoin
          ports:
            {{- if $isNode }}
            - {name: scheduler, containerPort: 2379}
            {{- end }}
            - {name: store, containerPort: 20160}
            - {name: status, containerPort: 20180}
            - {name: probes, containerPort: 20190}
            - {name: etcd, containerPort: 20200}
          # Answers from the first moment, so a slow start needs no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{ toJson $set.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/skerry/config, readOnly: true}
            {{- if $hasTls }}
            - {name: certs, mountPath: /etc/skerry/certs, readOnly: true}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: backup-key, mountPath: /etc/skerry/backup, readOnly: true}
            {{- end }}
            {{- range $.Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ include "skerry.name" $ }}}}
        {{- if $hasTls }}
        # The admin's certificate is for `kubectl exec`. It may do less than the node's.
        {{- include "skerry.certsVolume" (list $ "node" "admin") | nindent 8 }}
        {{- end }}
        {{- with $backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        {{- range $.Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $set.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ $set.storage }}}}
{{- end }}
