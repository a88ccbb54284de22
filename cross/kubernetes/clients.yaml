# A client on every host: pods reach it at their host's address, port 8500 for HTTP and 8600 for DNS.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lictor-client
  labels: { app: lictor, role: client }
spec:
  selector:
    matchLabels: { app: lictor, role: client }
  updateStrategy:
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels: { app: lictor, role: client }
    spec:
      terminationGracePeriodSeconds: 10
      securityContext:
        runAsNonRoot: true
        runAsUser: 100
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: lictor
          image: lictor:0.12.0
          args:
            - agent
            - -profile=edge
            - -client=0.0.0.0
            # Below the container's limit: the agent turns requests away before the kernel kills it.
            - '-hcl=limits { memory = "28MiB" }'
            - -advertise=$(POD_IP)
            - -node=$(NODE_NAME)
            - -retry-join=lictor-server
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: CONSUL_LOCAL_CONFIG
              value: '{"leave_on_terminate": true}'
          ports:
            - { name: http, containerPort: 8500, hostPort: 8500 }
            # An answer that does not fit a datagram is asked for again over TCP.
            - { name: dns-tcp, containerPort: 8600, hostPort: 8600, protocol: TCP }
            - { name: dns-udp, containerPort: 8600, hostPort: 8600, protocol: UDP }
            - { name: gossip-tcp, containerPort: 8301, protocol: TCP }
            - { name: gossip-udp, containerPort: 8301, protocol: UDP }
          readinessProbe:
            httpGet: { path: /v1/status/leader, port: http }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /v1/agent/self, port: http }
            initialDelaySeconds: 10
          resources:
            requests: { cpu: 10m, memory: 16Mi }
            limits: { memory: 32Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /consul/data }
            - { name: config, mountPath: /consul/config }
      volumes:
        # What a client knows it can be told again.
        - name: data
          emptyDir: {}
        # CONSUL_LOCAL_CONFIG is written here.
        - name: config
          emptyDir: {}
