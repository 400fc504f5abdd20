# A broker on Kubernetes: one replica with its own volume, because a directory store belongs to one machine.
# For several brokers, see kubernetes-cluster.yaml.
# First push the image from conf/Containerfile to your registry, set its name below, and create the secrets:
#   kubectl create secret tls jjq-tls --cert tls.crt --key tls.key     # for jjq and jjq.NAMESPACE.svc
#   jjq token create operator --admin '*' --tokens tokens.json      # prints the token; the file holds only its hash
#   kubectl create secret generic jjq-tokens --from-file tokens.json
# Token changes and new HTTP and Kafka certificates take effect once Kubernetes updates the mounted files.
# Flight needs a restart before the old certificate expires: kubectl rollout restart statefulset jjq
apiVersion: v1
kind: Service
metadata:
  name: jjq
  labels: {app: jjq}
spec:
  selector: {app: jjq}
  ports:
    - {name: flight, port: 4750, targetPort: flight}
    - {name: http, port: 4751, targetPort: http}
    - {name: kafka, port: 9092, targetPort: kafka}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jjq
  labels: {app: jjq}
spec:
  serviceName: jjq
  replicas: 1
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
      containers:
        - name: jjq
          image: jjq:VERSION
          args: [serve]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: JJQ_STORE, value: /data/store}
            # Kafka's clients connect to this name after their first request, from any namespace.
            - {name: JJQ_ADVERTISE_HOST, value: "jjq.$(NAMESPACE).svc"}
            - {name: JJQ_HOST, value: 0.0.0.0}
            # Busy pipes and maintenance run in child processes. Raise the memory limit with their number.
            - {name: JJQ_CHILD_PROCESSES, value: "2"}
            - {name: JJQ_KAFKA_PORT, value: "9092"}
            - {name: JJQ_TOKENS, value: /etc/jjq/tokens/tokens.json}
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
          # /livez fails when the broker hangs. Unlike /healthz it passes on a full disk, which a restart would not repair.
          # Do not use tcpSocket here: the kernel accepts connections even for a hung process.
          # With tls_client_ca, httpGet cannot connect. Use exec probes that request this path with a client certificate.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 8
            failureThreshold: 6
          # /readyz fails on a full disk. The Service would then lose its only pod, and no consumer could drain the backlog.
          readinessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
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
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/jjq/tls, readOnly: true}
            - {name: tokens, mountPath: /etc/jjq/tokens, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: jjq-tls}}
        - {name: tokens, secret: {secretName: jjq-tokens}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests:
            storage: 50Gi
