{{- $name := include "lictor.name" . }}
{{- $of := dict "root" . "isServer" true "role" "server" "certValue" "server.serverCert.secretName" "cert" .Values.server.serverCert.secretName }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-server" $name) | dig "spec" "replicas" 0 | int }}
{{- $wanted := int .Values.server.replicas }}
{{- /* The upgrade also restarts the remaining servers, while Raft may still count the removed ones. */}}
{{- if and (gt $wanted 0) (lt $wanted $running) (lt $wanted (max 2 (sub $running 1))) }}
{{- fail (printf "going from %d servers to server.replicas = %d would lose the quorum. Remove one server in each upgrade, and keep at least two. For a single server, restore a snapshot in a new release." $running $wanted) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-server
  labels:
    {{- include "lictor.labels" . | nindent 4 }}
    component: server
spec:
  serviceName: {{ $name }}-server
  replicas: {{ .Values.server.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }}, release: {{ .Release.Name }}, component: server }
  template:
    metadata:
      labels:
        {{- include "lictor.labels" . | nindent 8 }}
        component: server
      annotations:
        # Pods are replaced when their configuration changes.
        config-digest: {{ .Values.server.extraConfig | sha256sum }}
        {{- with .Values.server.annotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      terminationGracePeriodSeconds: 30
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets: {{ toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {{ include "lictor.podSecurity" . | nindent 8 }}
      {{- with .Values.server.nodeSelector }}
      nodeSelector: {{ toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.server.tolerations }}
      tolerations: {{ toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.server.affinity }}{{ toYaml .Values.server.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: {{ $name }}, release: {{ .Release.Name }}, component: server }
        {{- end }}
      containers:
        - name: lictor
          image: {{ include "lictor.image" . | quote }}
          args:
            - agent
            - -server
            - -bootstrap-expect={{ .Values.server.replicas }}
            - -client=0.0.0.0
            - -advertise=$(POD_IP)
            - -node=$(NODE)
            - -config-dir=/consul/extra
            {{- if .Values.ui.enabled }}
            - -ui
            {{- end }}
            {{- include "lictor.memory" .Values.server | nindent 12 }}
            {{- range until (int .Values.server.replicas) }}
            - -retry-join={{ $name }}-server-{{ . }}.{{ $name }}-server
            {{- end }}
          env: {{ include "lictor.env" $of | nindent 12 }}
          ports:
            - { name: rpc, containerPort: 8300 }
            {{- include "lictor.ports" . | nindent 12 }}
          {{- include "lictor.probes" . | nindent 10 }}
          resources: {{ toYaml .Values.server.resources | nindent 12 }}
          securityContext: {{ include "lictor.containerSecurity" . | nindent 12 }}
          volumeMounts: {{ include "lictor.mounts" . | nindent 12 }}
      volumes: {{ include "lictor.volumes" $of | nindent 8 }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.server.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.server.storage }} } }
