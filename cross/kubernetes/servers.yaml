# Three servers with a disk each. Pods find each other by the names that the headless service gives them.
apiVersion: v1
kind: Service
metadata:
  name: lictor-server
  labels: { app: lictor, role: server }
spec:
  clusterIP: None
  # Servers must see each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: { app: lictor, role: server }
  ports:
    - { name: http, port: 8500 }
    - { name: rpc, port: 8300 }
    - { name: gossip-tcp, port: 8301, protocol: TCP }
    - { name: gossip-udp, port: 8301, protocol: UDP }
    - { name: dns-tcp, port: 8600, protocol: TCP }
    - { name: dns-udp, port: 8600, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lictor-server
spec:
  # One at a time: two of three are a quorum.
  maxUnavailable: 1
  selector:
    matchLabels: { app: lictor, role: server }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lictor-server
  labels: { app: lictor, role: server }
spec:
  serviceName: lictor-server
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: lictor, role: server }
  template:
    metadata:
      labels: { app: lictor, role: server }
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 100
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: lictor, role: server }
      containers:
        - name: lictor
          image: lictor:0.12.0
          args:
            - agent
            - -server
            - -bootstrap-expect=3
            - -client=0.0.0.0
            # Below the container's limit: the agent turns requests away before the kernel kills it.
            - '-hcl=limits { memory = "224MiB" }'
            - -advertise=$(POD_IP)
            - -node=$(POD_NAME)
            - -retry-join=lictor-server-0.lictor-server
            - -retry-join=lictor-server-1.lictor-server
            - -retry-join=lictor-server-2.lictor-server
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          ports:
            - { name: http, containerPort: 8500 }
            - { name: rpc, containerPort: 8300 }
            - { name: gossip-tcp, containerPort: 8301, protocol: TCP }
            - { name: gossip-udp, containerPort: 8301, protocol: UDP }
            - { name: dns-tcp, containerPort: 8600, protocol: TCP }
            - { name: dns-udp, containerPort: 8600, protocol: UDP }
          readinessProbe:
            # The probe needs no shell, which the minimal image lacks. It fails while there is no leader.
            exec:
              command: [/bin/consul, kv, get, -keys, none/]
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /v1/agent/self, port: http }
            initialDelaySeconds: 10
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /consul/data }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
