# Five identical nodes. README.md shows how to create the Secret named peernode.
apiVersion: v1
kind: Service
metadata:
  name: peernode # one DNS name for all nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true # new nodes become ready only after they have found each other
  selector:
    app.kubernetes.io/name: peernode
  ports:
    - name: peers
      port: 7755
---
apiVersion: v1
kind: Service
metadata:
  name: peernode-http # for clients: leads only to ready nodes
spec:
  selector:
    app.kubernetes.io/name: peernode
  ports:
    - name: http
      port: 7750
---
apiVersion: v1
kind: Service
metadata:
  name: peernode-redis
spec:
  sessionAffinity: ClientIP # the connections of one pod reach one node, so that it reads its own writes
  selector:
    app.kubernetes.io/name: peernode
  ports:
    - name: redis
      port: 6379
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: peernode
spec:
  maxUnavailable: 1 # locks have three voters, of which two must run
  selector:
    matchLabels:
      app.kubernetes.io/name: peernode
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: peernode
spec:
  serviceName: peernode
  replicas: 5
  podManagementPolicy: Parallel # the default would wait forever for the first pod to become ready alone
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: peernode
  template:
    metadata:
      labels:
        app.kubernetes.io/name: peernode
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: peernode
      containers:
        - name: peernode
          image: registry.example/peernode:1.0.0 # replace with the image that you built
          args: [run]
          env:
            - name: PEERNODE_SECRET_FILE
              value: /run/secrets/peernode/cluster-secret
            - name: PEERNODE_SEED
              value: peernode
            - name: PEERNODE_EXPECT
              value: "5" # the number of replicas, not a majority
            - name: PEERNODE_HTTP
              value: 0.0.0.0:7750 # "[::]:7750" if the pods have IPv6 addresses
            - name: PEERNODE_HTTP_TOKEN_FILE
              value: /run/secrets/peernode/http-token
            - name: PEERNODE_REDIS
              value: 0.0.0.0:6379 # "[::]:6379" if the pods have IPv6 addresses
            - name: PEERNODE_REDIS_PASSWORD_FILE
              value: /run/secrets/peernode/redis-password
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PEERNODE_HTTP_HOST
              value: >-
                peernode-http
                peernode-http.$(NAMESPACE)
                peernode-http.$(NAMESPACE).svc
                peernode-http.$(NAMESPACE).svc.cluster.local
          ports:
            - name: peers
              containerPort: 7755
            - name: http
              containerPort: 7750
            - name: redis
              containerPort: 6379
          # /livez fails if the node hangs, but not while its peers are down or it migrates or repairs its database.
          # With PEERNODE_TLS_CERT, add "scheme: HTTPS" to each httpGet.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          # A new pod gets no requests until it has the data. One with a full volume stays in the Service, for reads
          # and deletes. If the volumes differ in size, use /readyz, so that writes avoid a full pod.
          readinessProbe:
            httpGet: {path: "/readyz?reads", port: http}
            initialDelaySeconds: 10 # paces a rolling update; with Parallel, some versions ignore minReadySeconds
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop: # keeps serving until the Service has stopped sending requests
              exec:
                command: [sleep, "5"]
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/peernode
            - name: secrets
              mountPath: /run/secrets/peernode
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: secrets
          secret:
            secretName: peernode
            defaultMode: 288 # 0440: readable by fsGroup
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
