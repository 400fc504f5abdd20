# Three brokers and two maintenance processes on a shared store; see docs/guides/shared-store.md.
# PostgreSQL and the bucket must already exist.
# Push the image from conf/Containerfile to your registry, set its name and the URLs in both pods, and create the secrets:
#   kubectl create secret generic jjq-credentials --from-env-file credentials.env   # PGPASSWORD and the bucket's keys
#   kubectl create secret tls jjq-tls --cert tls.crt --key tls.key                  # for jjq and *.jjq-brokers.NAMESPACE.svc
# Create the store and its first token with the same JJQ_STORE, JJQ_DATA and credentials:
#   jjq topic create orders && jjq token create operator --admin '*'
# Clients connect to jjq+tls://jjq:4750, or with Kafka's protocol to jjq:9092, and discover the individual brokers.
apiVersion: v1
kind: Service
metadata:
  name: jjq-brokers
  labels: {app: jjq}
spec:
  clusterIP: None
  # A broker announces its name before its first readiness probe.
  publishNotReadyAddresses: true
  selector: {app: jjq}
  ports:
    - {name: flight, port: 4750, targetPort: flight}
    - {name: kafka, port: 9092, targetPort: kafka}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: jjq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: jjq}
---
apiVersion: v1
kind: Service
metadata:
  name: jjq
  labels: {app: jjq}
spec:
  # An HTTP consumer must acknowledge at the broker that delivered to it.
  sessionAffinity: ClientIP
  selector: {app: jjq}
  ports:
    - {name: flight, port: 4750, targetPort: flight}
    - {name: http, port: 4751, targetPort: http}
    - {name: kafka, port: 9092, targetPort: kafka}
---
# These pods share compaction and snapshots, so that those take no CPU or memory from the brokers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: jjq-maintenance
  labels: {app: jjq-maintenance}
spec:
  replicas: 2
  selector:
    matchLabels: {app: jjq-maintenance}
  template:
    metadata:
      labels: {app: jjq-maintenance}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: jjq
          image: jjq:VERSION
          args: [maintain, --follow, --metrics-host, 0.0.0.0, --metrics-port, "4752"]
          envFrom:
            - secretRef: {name: jjq-credentials}
          env:
            - {name: JJQ_STORE, value: "postgresql://jjq@postgres/jjq"}
          ports:
            - {name: metrics, containerPort: 4752}
          # This fails if the process hangs. A restart would not end a database outage, so alerts report those.
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            initialDelaySeconds: 30
            periodSeconds: 10
            timeoutSeconds: 8
            failureThreshold: 6
          resources:
            # /tmp holds the disk cache of 2 GiB, files before their upload, and the keys of large tables.
            requests: {cpu: "1", memory: 1Gi, ephemeral-storage: 8Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        # On disk, because files are written here before their upload.
        - {name: tmp, emptyDir: {}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jjq
  labels: {app: jjq}
spec:
  serviceName: jjq-brokers
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: jjq}
  template:
    metadata:
      labels: {app: jjq}
    spec:
      # Longer than stop_grace_s, so that requests finish and clients are notified.
      terminationGracePeriodSeconds: 30
      # The variables of a service named jjq would look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: jjq}
      containers:
        - name: jjq
          image: jjq:VERSION
          args: [serve, --no-maintenance]
          envFrom:
            - secretRef: {name: jjq-credentials}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: JJQ_STORE, value: "postgresql://jjq@postgres/jjq"}
            - {name: JJQ_DATA, value: "s3://your-bucket/jjq"}
            - {name: JJQ_ADVERTISE_HOST, value: "$(POD).jjq-brokers.$(NAMESPACE).svc"}
            - {name: JJQ_HOST, value: 0.0.0.0}
            # Busy pipes and maintenance run in child processes. Raise the memory limit with their number.
            - {name: JJQ_CHILD_PROCESSES, value: "2"}
            - {name: JJQ_KAFKA_PORT, value: "9092"}
            - {name: JJQ_TLS_CERT, value: /etc/jjq/tls/tls.crt}
            - {name: JJQ_TLS_KEY, value: /etc/jjq/tls/tls.key}
          ports:
            - {name: flight, containerPort: 4750}
            - {name: http, containerPort: 4751}
            - {name: kafka, containerPort: 9092}
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 8
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            # /tmp holds the disk cache of 2 GiB, files before their upload, and the keys of large tables.
            requests: {cpu: 500m, memory: 1Gi, ephemeral-storage: 8Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/jjq/tls, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: jjq-tls}}
