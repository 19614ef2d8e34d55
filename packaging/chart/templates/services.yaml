# For the first call of a client, which then connects to the pods by their names.
apiVersion: v1
kind: Service
metadata:
  {{- include "skerry.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "skerry.selector" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - {name: scheduler, port: 2379, targetPort: scheduler}
    - {name: etcd, port: 20200, targetPort: etcd}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "skerry.metadata" (list . "-peers") | nindent 2 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Pods need their names to become ready, and while they wait to stop.
  publishNotReadyAddresses: true
  selector:
    {{- include "skerry.selector" . | nindent 4 }}
  ports:
    - {name: scheduler, port: 2379, targetPort: scheduler}
    - {name: store, port: 20160, targetPort: store}
    - {name: status, port: 20180, targetPort: status}
    - {name: etcd, port: 20200, targetPort: etcd}
