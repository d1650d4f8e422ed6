# Three brokers on an external PostgreSQL server, at http://queen:6632. Push the image of
# packaging/Dockerfile to your registry, enter its name below, and run:
#
#   kubectl create secret generic queen --from-literal=DATABASE_URL=postgres://... \
#     --from-literal=JWT_SECRET="$(openssl rand -hex 32)"
#   kubectl apply -f packaging/kubernetes/queen.yaml
#
# The server's certificate is verified against the system's roots. For a private CA, mount it and add
# `?sslrootcert=PATH` to the URL (docs/operations/postgresql.md#tls).
#
# For one broker with embedded PostgreSQL, set `replicas: 1`, remove the variable DATABASE_URL, and
# enlarge the volume, which then also holds the messages and about 4 GB of WAL.
apiVersion: v1
kind: Service
metadata:
  name: queen
spec:
  selector: {app.kubernetes.io/name: queen}
  ports:
    - {name: http, port: 6632, targetPort: http}
---
# A name for each pod, such as queen-0.queen-pods.
apiVersion: v1
kind: Service
metadata:
  name: queen-pods
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: queen}
  ports:
    - {name: http, port: 6632, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: queen
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: queen}
---
# A StatefulSet, because each broker needs its spool again after a restart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: queen
spec:
  replicas: 3
  serviceName: queen-pods
  # Pods start together. An update still replaces them one at a time, so scale to 0 before an
  # upgrade that needs a full stop (docs/operations/deployment.md).
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: queen}
  template:
    metadata:
      labels: {app.kubernetes.io/name: queen}
    spec:
      # Service links, such as PG_PORT=tcp://..., collide with the names of settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # The preStop hook (5 s), QUEEN_DRAIN_TIMEOUT_MS (70 s), and 10 s to exit.
      terminationGracePeriodSeconds: 85
      securityContext:
        runAsNonRoot: true
        fsGroup: 6632
        fsGroupChangePolicy: OnRootMismatch
        # If the profile blocks io_uring, the broker uses epoll.
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: queen}
      containers:
        - name: queen
          image: registry.example.com/queen:0.8.0
          ports:
            - {name: http, containerPort: 6632}
          env:
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef: {name: queen, key: DATABASE_URL}
            - {name: JWT_ENABLED, value: "on"}
            - name: JWT_SECRET
              valueFrom:
                secretKeyRef: {name: queen, key: JWT_SECRET}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            # Not the pod's name, whose cached address is wrong after a restart. With IPv6, use
            # "[$(POD_IP)]:6632", and set QUEEN_BIND_ADDR to "::".
            - {name: QUEEN_ADVERTISE_ADDR, value: "$(POD_IP):6632"}
            - {name: QUEEN_PIN, value: auto}
          # With whole CPUs and equal requests and limits, the kubelet's static CPU policy gives the
          # pod its own CPUs, and the broker pins its threads to them. On shared CPUs, it sees the
          # quota and does not pin. The memory budgets derive from the memory limit.
          resources:
            requests: {cpu: 2, memory: 2Gi}
            limits: {cpu: 2, memory: 2Gi}
          # The port is closed while embedded PostgreSQL is created, recovered or migrated.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # An idle broker exits at once, which can be before the Service stops routing to it.
            preStop:
              exec: {command: [sleep, "5"]}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/queen}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # For the socket of embedded PostgreSQL.
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # The spool takes up to QUEEN_SPOOL_MAX_BYTES (1 GiB).
          requests: {storage: 2Gi}
