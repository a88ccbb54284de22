{{- define "lictor.name" -}}
{{- .Values.global.name | default .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{- define "lictor.labels" -}}
app: {{ include "lictor.name" . }}
chart: {{ .Chart.Name }}-{{ .Chart.Version }}
heritage: {{ .Release.Service }}
release: {{ .Release.Name }}
{{- end -}}

{{- define "lictor.image" -}}
{{- $image := .Values.global.image -}}
{{- if contains ":" (last (splitList "/" $image)) -}}{{ $image }}{{- else -}}{{ $image }}:{{ .Chart.AppVersion }}{{- end -}}
{{- end -}}

{{/* Below the container's limit: the agent turns requests away before the kernel kills it. */}}
{{- define "lictor.memory" -}}
{{- $limit := dig "limits" "memory" "" .resources | toString -}}
{{- if $limit -}}
{{- $units := dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "" 1 -}}
{{- $unit := regexFind "[A-Za-z]*$" $limit -}}
{{- if not (hasKey $units $unit) -}}{{- fail (printf "the memory limit %s has an unknown unit: use Mi or Gi" $limit) -}}{{- end -}}
{{- $mebibytes := divf (mulf (trimSuffix $unit $limit) (get $units $unit)) 1048576 | int -}}
- '-hcl=limits { memory = "{{ max (sub $mebibytes 32) (div (mul $mebibytes 3) 4) }}MiB" }'
{{- end -}}
{{- end -}}

{{/* What all agents have in common. Secrets come as variables, which Kubernetes puts in here. */}}
{{- define "lictor.config" -}}
{{- $global := .root.Values.global -}}
{{- $config := dict "datacenter" $global.datacenter "domain" $global.domain "log_level" $global.logLevel -}}
{{- if $global.gossipEncryption.secretName -}}{{- $_ := set $config "encrypt" "$(GOSSIP_KEY)" -}}{{- end -}}
{{- if $global.acls.manageSystemACLs -}}
{{- $tokens := dict "agent" "$(CONSUL_HTTP_TOKEN)" -}}
{{- if $global.acls.dnsToken.secretName -}}{{- $_ := set $tokens "dns" "$(DNS_TOKEN)" -}}{{- end -}}
{{- if .isServer -}}{{- $_ := set $tokens "initial_management" "$(CONSUL_HTTP_TOKEN)" -}}{{- end -}}
{{- $_ := set $config "acl" (dict "enabled" true "default_policy" "deny" "tokens" $tokens) -}}
{{- end -}}
{{- if $global.tls.enabled -}}
{{- $files := dict "ca_file" (printf "/consul/tls/ca/%s" $global.tls.caCert.secretKey) "cert_file" "/consul/tls/own/tls.crt" "key_file" "/consul/tls/own/tls.key" "verify_outgoing" true -}}
{{- $_ := set $config "tls" (dict "defaults" $files "internal_rpc" (dict "verify_incoming" true "verify_server_hostname" true)) -}}
{{- $_ := set $config "auto_reload_config" true -}}
{{- $_ := set $config "ports" (dict "https" 8501 "http" (ternary -1 8500 $global.tls.httpsOnly)) -}}
{{- end -}}
{{- if not .isServer -}}{{- $_ := set $config "leave_on_terminate" true -}}{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{- define "lictor.env" -}}
{{- $global := .root.Values.global -}}
- name: POD_IP
  valueFrom: { fieldRef: { fieldPath: status.podIP } }
- name: NODE
  valueFrom: { fieldRef: { fieldPath: {{ ternary "metadata.name" "spec.nodeName" .isServer }} } }
{{- with $global.gossipEncryption }}
{{- if .secretName }}
- name: GOSSIP_KEY
  valueFrom: { secretKeyRef: { name: {{ .secretName }}, key: {{ required "global.gossipEncryption.secretKey names the key within its secret" .secretKey }} } }
{{- end }}
{{- end }}
{{- if $global.acls.manageSystemACLs }}
{{- with $global.acls.dnsToken }}
{{- if .secretName }}
- name: DNS_TOKEN
  valueFrom: { secretKeyRef: { name: {{ .secretName }}, key: {{ required "global.acls.dnsToken.secretKey names the key within its secret" .secretKey }} } }
{{- end }}
{{- end }}
{{- $from := ternary "global.acls.bootstrapToken" "client.agentToken" .isServer }}
{{- with ternary $global.acls.bootstrapToken .root.Values.client.agentToken .isServer }}
# The agent's, and that of commands that run in the pod.
- name: CONSUL_HTTP_TOKEN
  valueFrom:
    secretKeyRef:
      name: {{ required (printf "%s.secretName names the secret with this token" $from) .secretName }}
      key: {{ required (printf "%s.secretKey names the key within its secret" $from) .secretKey }}
{{- end }}
{{- end }}
{{- if $global.tls.enabled }}
- name: CONSUL_HTTP_ADDR
  value: https://127.0.0.1:8501
- name: CONSUL_CACERT
  value: /consul/tls/ca/{{ $global.tls.caCert.secretKey }}
{{- end }}
- name: CONSUL_LOCAL_CONFIG
  value: {{ include "lictor.config" . | quote }}
{{- end -}}

{{- define "lictor.ports" -}}
{{- if or (not .Values.global.tls.enabled) (not .Values.global.tls.httpsOnly) }}
- { name: http, containerPort: 8500 }
{{- end }}
{{- if .Values.global.tls.enabled }}
- { name: https, containerPort: 8501 }
{{- end }}
- { name: gossip-tcp, containerPort: 8301, protocol: TCP }
- { name: gossip-udp, containerPort: 8301, protocol: UDP }
- { name: dns-tcp, containerPort: 8600, protocol: TCP }
- { name: dns-udp, containerPort: 8600, protocol: UDP }
{{- end -}}

{{/* The probe needs no shell, which the minimal image lacks. */}}
{{- define "lictor.probes" -}}
readinessProbe:
  exec: { command: [/bin/consul, kv, get, -keys, none/] }
  periodSeconds: 5
  timeoutSeconds: 5
livenessProbe:
  tcpSocket: { port: {{ ternary "https" "http" (and .Values.global.tls.enabled .Values.global.tls.httpsOnly) }} }
  initialDelaySeconds: 10
{{- end -}}

{{- define "lictor.podSecurity" -}}
runAsNonRoot: true
runAsUser: 100
runAsGroup: 1000
fsGroup: 1000
seccompProfile: { type: RuntimeDefault }
{{- end -}}

{{- define "lictor.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end -}}

{{- define "lictor.mounts" -}}
- { name: data, mountPath: /consul/data }
- { name: config, mountPath: /consul/config }
- { name: extra, mountPath: /consul/extra }
{{- if .Values.global.tls.enabled }}
- { name: tls-ca, mountPath: /consul/tls/ca, readOnly: true }
- { name: tls-own, mountPath: /consul/tls/own, readOnly: true }
{{- end }}
{{- end -}}

{{- define "lictor.volumes" -}}
{{- $global := .root.Values.global -}}
# CONSUL_LOCAL_CONFIG is written here.
- name: config
  emptyDir: { medium: Memory, sizeLimit: 1Mi }
- name: extra
  configMap: { name: {{ include "lictor.name" .root }}-{{ .role }}-config }
{{- if $global.tls.enabled }}
- name: tls-ca
  secret: { secretName: {{ required "global.tls.caCert.secretName names a secret with the certificate authority" $global.tls.caCert.secretName }} }
- name: tls-own
  secret: { secretName: {{ required (printf "%s names a secret with tls.crt and tls.key" .certValue) .cert }}, defaultMode: 0440 }
{{- end }}
{{- end -}}
