# Three equal pods that are one platform, and answer at port 8000 (docs/operate/cluster.md).
#
#   kubectl apply -f configs/kubernetes/deployment.yaml
#
# It is a StatefulSet, because each pod keeps a replica of the platform's state on a volume of its own.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: agent-infrastructure
  labels: {app: aip}
spec:
  replicas: 3
  serviceName: agent-infrastructure
  podManagementPolicy: Parallel # No pod is ready alone. A rollout still replaces one at a time.
  minReadySeconds: 5
  selector:
    matchLabels: {app: aip}
  template:
    metadata:
      labels: {app: aip}
    spec:
      serviceAccountName: agent-infrastructure
      terminationGracePeriodSeconds: 60
      securityContext: {fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity: # Replicas on one machine are lost together.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: aip}
      containers:
        - name: aip
          image: aip:0.1.0
          imagePullPolicy: IfNotPresent
          args: [aip, cluster, pod]
          env:
            - {name: AIP_HOME, value: /var/lib/aip/home} # The replica is beside it, in home.nodes.
            - {name: AIP_LEASE, value: agent-infrastructure}
            - {name: AIP_AWAIT_RESTORE, value: "no"} # With "yes", new pods wait for a backup.
            - {name: AIP_BEHIND_TLS_PROXY, value: "yes"} # Port 8000 is plain HTTP: let an Ingress end TLS.
            - {name: AIP_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: AIP_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe: # Whether the platform answers, and this pod's replica has caught up.
            httpGet: {path: /v1/ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe: # A pod that waits for a head is alive, and the next head needs its replica.
            tcpSocket: {port: http}
            periodSeconds: 10
            failureThreshold: 12
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            # The pod creates sandboxes for untrusted code, which `RuntimeDefault` forbids.
            seccompProfile: {type: Unconfined}
            appArmorProfile: {type: Unconfined}
          volumeMounts:
            - {name: data, mountPath: /var/lib/aip}
            - {name: gateway, mountPath: /etc/aip, readOnly: true}
            - {name: shared-memory, mountPath: /dev/shm} # Ray's objects; a container's own 64 MiB are too few.
      volumes:
        - name: gateway # projects.json, gateway.yaml and aip.yaml.
          secret: {secretName: aip-gateway, optional: true, defaultMode: 0440}
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi} # The head has the state twice: its data directory, and its replica.
---
apiVersion: v1
kind: Service
metadata:
  name: agent-infrastructure
  labels: {app: aip}
spec:
  selector: {app: aip}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: agent-infrastructure
  labels: {app: aip}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: aip}
---
# Its holder is the head.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata:
  name: agent-infrastructure
  labels: {app: aip}
---
# The head keeps the platform's keys and secrets in it, for its successor.
apiVersion: v1
kind: Secret
metadata:
  name: agent-infrastructure
  labels: {app: aip}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: agent-infrastructure
  labels: {app: aip}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: agent-infrastructure
  labels: {app: aip}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [agent-infrastructure], verbs: [get, update]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [agent-infrastructure], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: agent-infrastructure
  labels: {app: aip}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: agent-infrastructure}
subjects:
  - {kind: ServiceAccount, name: agent-infrastructure}
