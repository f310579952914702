# Three nodes on Kubernetes, with their durable keys in a PostgreSQL that you provide.
# Create the secrets once, then apply this file:
#
#   kubectl create secret generic ticker-ring --from-literal=ring.secret=$(openssl rand -hex 32)
#   kubectl create secret generic ticker-storage --from-literal=url=postgresql://USER:PASSWORD@HOST/DATABASE
#   kubectl apply -f kubernetes.yaml
apiVersion: v1
kind: Service
metadata:
  name: ticker
spec:
  clusterIP: None # headless: its name has the addresses of all pods, and a virtual address could lead a node to itself
  publishNotReadyAddresses: true # nodes find each other before they are ready
  selector: { app: ticker }
  ports:
    - { name: calls, port: 7979, protocol: TCP }
    - { name: gossip, port: 7979, protocol: UDP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ticker
spec:
  serviceName: ticker
  replicas: 3
  podManagementPolicy: Parallel # one after the other would never begin: no pod is ready before two have found each other
  selector:
    matchLabels: { app: ticker }
  template:
    metadata:
      labels: { app: ticker }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "8079" }
    spec:
      terminationGracePeriodSeconds: 330 # longer than consumers (10 s), a hand-off (up to 300 s) and --drain-within (2 s)
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: ticker }
      containers:
        - name: node
          image: ticker
          args: [run, "examples/ticker.py:app"]
          env:
            - name: SWIMRING_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: SWIMRING_ADVERTISE
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            # Durable keys are stored under this name. The default changes with the first service.
            - { name: SWIMRING_CLUSTER, value: ticker }
            # 0.0.0.0 takes only IPv4. If status.podIP is an IPv6 address, write [::] here and in SWIMRING_ADMIN.
            - { name: SWIMRING_LISTEN, value: "0.0.0.0:7979" }
            - { name: SWIMRING_JOIN, value: "dns+ticker:7979" }
            - { name: SWIMRING_EXPECT, value: "2" } # more than half of the replicas
            - { name: SWIMRING_PROFILE, value: lan }
            # With --http, ends the WebSockets of clients that are gone.
            - { name: SWIMRING_WEBSOCKET_TIMEOUT, value: 60s }
            - { name: SWIMRING_SECRET_FILE, value: /run/secrets/ring/ring.secret }
            # From a release without this setting: roll with auto first, then a second time with require.
            - { name: SWIMRING_ENCRYPT, value: require }
            - { name: SWIMRING_STORAGE_FILE, value: /run/secrets/storage/url } # not needed without durable keys
            - { name: SWIMRING_ADMIN, value: "0.0.0.0:8079" } # the kubelet asks at the address of the pod
          ports:
            - { name: calls, containerPort: 7979, protocol: TCP }
            - { name: gossip, containerPort: 7979, protocol: UDP }
            - { name: admin, containerPort: 8079, protocol: TCP }
          # No startupProbe: /startupz is 503 until two pods have found each other, however long that takes.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            initialDelaySeconds: 10
            periodSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
          volumeMounts:
            - { name: ring, mountPath: /run/secrets/ring, readOnly: true }
            - { name: storage, mountPath: /run/secrets/storage, readOnly: true }
      volumes:
        - name: ring
          secret: { secretName: ticker-ring, defaultMode: 0440 }
        - name: storage
          secret: { secretName: ticker-storage, defaultMode: 0440 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ticker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: ticker }
