# The architecture guide's Deployment: three replicas that answer at port 8000. Not run on Kubernetes; checked against its definitions.
#
# Each replica is a platform of its own, with agents and runs of its own, and its state is lost with its pod. That suits
# stateless agents. For one platform that grows and keeps its state, see configs/kuberay/.
#
# All replicas read projects, members, keys and the issuers of gateway.yaml from one secret. Create it on any machine:
#
#   export AIP_HOME=$PWD/access
#   aip project create acme
#   aip project key acme --for user:ada --role operator     # shows the key, once
#   kubectl create secret generic aip-gateway --from-file=access/state/projects.json     # and --from-file=gateway.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: agent-infrastructure
  labels: {app: aip}
spec:
  replicas: 3
  selector:
    matchLabels: {app: aip}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1} # A rollout never reduces the number of ready replicas.
  template:
    metadata:
      labels: {app: aip}
    spec:
      terminationGracePeriodSeconds: 60 # 5 s for Kubernetes to stop sending requests, the rest for `aip down`.
      containers:
        - name: aip
          image: aip:latest
          command: [bash, -c]
          args:
            - |
              mkdir -pm 700 $AIP_HOME/state
              ln -sf /etc/aip/projects.json $AIP_HOME/state/ # A link, so that revoking a key in the secret takes effect here.
              ln -sf /etc/aip/gateway.yaml $AIP_HOME/
              trap 'sleep 5; aip down' TERM
              aip up --idle-stop 365d && aip gateway up --host 0.0.0.0 --port 8000 || exit 1
              sleep infinity & wait
          ports:
            - {name: http, containerPort: 8000}
          startupProbe: # Ray and the actors take some ten seconds, on a busy machine a minute.
            httpGet: {path: /v1/ready, port: http}
            periodSeconds: 2
            failureThreshold: 90
          readinessProbe: # Whether the platform behind the gateway answers.
            httpGet: {path: /v1/ready, port: http}
            periodSeconds: 5
          livenessProbe: # Whether the gateway itself does.
            httpGet: {path: /v1/health, port: http}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 2Gi}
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
            - {name: home, mountPath: /var/lib/aip}
            - {name: gateway, mountPath: /etc/aip, readOnly: true}
            - {name: shared-memory, mountPath: /dev/shm} # Ray's objects; a container's own 64 MiB are too few.
      securityContext: {fsGroup: 1000}
      volumes:
        - {name: home, emptyDir: {}}
        - {name: gateway, secret: {secretName: aip-gateway, defaultMode: 0440}} # Hashes of keys; of a pod's own group.
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: agent-infrastructure
  labels: {app: aip}
spec:
  selector: {app: aip}
  sessionAffinity: ClientIP # Replicas share no state, so a client must stay with one.
  ports:
    - {name: http, port: 80, targetPort: http}
