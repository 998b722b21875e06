# The StatefulSet, its Services and the job that begins the quorum. See README.md for instructions.

# Routes clients to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: kvs
  labels:
    app.kubernetes.io/name: kvs
spec:
  selector:
    app.kubernetes.io/name: kvs
    serving: "true"
  ports:
    - name: https
      port: 8080
---
# Lets nodes discover each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: kvs-nodes
  labels:
    app.kubernetes.io/name: kvs
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvs
  ports:
    - name: gossip
      port: 7946
      protocol: UDP
    - name: peer
      port: 7947
      protocol: UDP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvs
  labels:
    app.kubernetes.io/name: kvs
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvs
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvs
  labels:
    app.kubernetes.io/name: kvs
spec:
  serviceName: kvs-nodes
  replicas: 3
  # Nodes wait for each other at startup, so start them all at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: kvs
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvs
        # Removing this label from a pod takes it out of the Services for clients and sites.
        serving: "true"
    spec:
      # Allow for the preStop pause and 5 s for in-flight requests, plus time to close the database.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: kvs
      containers:
        - name: kvs
          image: kvs
          args: ["serve", "--config", "/etc/kvs/kvs.toml"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: KVS_NODE__NAME
              value: $(POD_NAME)
            - name: KVS_HTTP__TLS__CERT
              value: /etc/kvs/keys/$(POD_NAME).pem
            - name: KVS_HTTP__TLS__KEY
              value: /etc/kvs/keys/$(POD_NAME)-key.pem
            - name: KVS_PEER__CERT
              value: /etc/kvs/keys/$(POD_NAME).pem
            - name: KVS_PEER__KEY
              value: /etc/kvs/keys/$(POD_NAME)-key.pem
            # For `kubectl exec kvs-0 -- kvs status`, which also needs KVS_TOKEN.
            - name: KVS_URL
              value: https://localhost:8080
            - name: KVS_CA
              value: /etc/kvs/keys/ca.pem
          ports:
            - name: https
              containerPort: 8080
            - name: gossip
              containerPort: 7946
              protocol: UDP
            - name: peer
              containerPort: 7947
              protocol: UDP
          # Keep serving until the Services have stopped sending new connections here.
          lifecycle:
            preStop:
              exec:
                command: ["sleep", "5"]
          # Allow up to an hour to open a large database.
          startupProbe:
            httpGet:
              path: /health/live
              port: https
              scheme: HTTPS
            periodSeconds: 5
            failureThreshold: 720
          # A node that is waiting for peers counts as live, since restarting would not help.
          livenessProbe:
            httpGet:
              path: /health/live
              port: https
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /health/ready
              port: https
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              memory: 2Gi
          volumeMounts:
            - name: data
              mountPath: /var/lib/kvs
            - name: config
              mountPath: /etc/kvs/kvs.toml
              subPath: kvs.toml
            - name: keys
              mountPath: /etc/kvs/keys
            - name: token-keys
              mountPath: /etc/kvs/token-keys
      volumes:
        - name: config
          configMap:
            name: kvs-config
        - name: keys
          secret:
            secretName: kvs-keys
            defaultMode: 0440
        - name: token-keys
          secret:
            secretName: kvs-token-keys
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
---
# Names the voters of a new cluster, and does nothing in one that has them.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvs-quorum
spec:
  # A job cannot be updated, so it must be gone before the next `kubectl apply`.
  ttlSecondsAfterFinished: 0
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: kvs
          image: kvs
          command:
            - sh
            - -c
            - |
              export KVS_TOKEN=$$(kvs token new --key /etc/kvs/ops.key --scope admin --expires 1d)
              # The read succeeds with any working quorum. `init` never replaces one that is down.
              until kvs ls strong/kvs --consistency quorum >/dev/null 2>&1 ||
                kvs quorum init kvs-0,kvs-1,kvs-2; do
                sleep 1
              done
          env:
            - name: KVS_URL
              value: https://kvs-0.kvs-nodes:8080
            - name: KVS_CA
              value: /etc/kvs/ca.pem
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: admin
              mountPath: /etc/kvs
      volumes:
        - name: admin
          secret:
            secretName: kvs-admin
            defaultMode: 0440
