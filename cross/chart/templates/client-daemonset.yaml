{{- if .Values.client.enabled }}
{{- $name := include "lictor.name" . }}
{{- $of := dict "root" . "isServer" false "role" "client" "certValue" "client.clientCert.secretName" "cert" .Values.client.clientCert.secretName }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-client
  labels:
    {{- include "lictor.labels" . | nindent 4 }}
    component: client
spec:
  selector:
    matchLabels: { app: {{ $name }}, release: {{ .Release.Name }}, component: client }
  updateStrategy:
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels:
        {{- include "lictor.labels" . | nindent 8 }}
        component: client
      annotations:
        # Pods are replaced when their configuration changes.
        config-digest: {{ .Values.client.extraConfig | sha256sum }}
        {{- with .Values.client.annotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      terminationGracePeriodSeconds: 10
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets: {{ toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {{ include "lictor.podSecurity" . | nindent 8 }}
      {{- with .Values.client.nodeSelector }}
      nodeSelector: {{ toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.client.tolerations }}
      tolerations: {{ toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.client.dataDirectoryHostPath }}
      initContainers:
        # The kubelet creates the directory for root. The entrypoint gives it to the agent's user before any command.
        - name: data-owner
          image: {{ include "lictor.image" . | quote }}
          args: [version]
          resources: {{ toYaml .Values.client.resources | nindent 12 }}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [CHOWN, DAC_OVERRIDE, SETGID, SETUID] }
          volumeMounts: [{ name: data, mountPath: /consul/data }]
      {{- end }}
      containers:
        - name: lictor
          image: {{ include "lictor.image" . | quote }}
          args:
            - agent
            - -profile=edge
            - -client=0.0.0.0
            - -advertise=$(POD_IP)
            - -node=$(NODE)
            - -config-dir=/consul/extra
            {{- include "lictor.memory" .Values.client | nindent 12 }}
            - -retry-join={{ $name }}-server
          env: {{ include "lictor.env" $of | nindent 12 }}
          # Pods reach the agent at their node's address.
          ports:
            {{- range include "lictor.ports" . | fromYamlArray }}
            {{- if not (hasPrefix "gossip" .name) }}{{ $_ := set . "hostPort" .containerPort }}{{ end }}
            - {{ toJson . }}
            {{- end }}
          {{- include "lictor.probes" . | nindent 10 }}
          resources: {{ toYaml .Values.client.resources | nindent 12 }}
          securityContext: {{ include "lictor.containerSecurity" . | nindent 12 }}
          volumeMounts: {{ include "lictor.mounts" . | nindent 12 }}
      volumes:
        - name: data
          {{- with .Values.client.dataDirectoryHostPath }}
          hostPath: { path: {{ quote . }}, type: DirectoryOrCreate }
          {{- else }}
          emptyDir: {}
          {{- end }}
        {{- include "lictor.volumes" $of | nindent 8 }}
{{- end }}
