# Cluster aip: a platform that stays, for KubeRay 1.7. TLS between its nodes needs cert-manager, and the operator's --feature-gates=RayClusterMTLS=true. Written by `aip cluster render`: change cluster.yaml, not this.

apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: aip-home
  labels:
    app.kubernetes.io/name: aip
    app.kubernetes.io/version: 0.1.0
spec:
  accessModes:
    - ReadWriteOncePod
  resources:
    requests:
      storage: 100Gi
---
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: aip
  labels:
    app.kubernetes.io/name: aip
    app.kubernetes.io/version: 0.1.0
spec:
  rayVersion: 2.61.0
  authOptions:
    mode: token
    secretName: aip-ray
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2
    idleTimeoutSeconds: 300
  tlsOptions:
    enabled: true
  gcsFaultToleranceOptions:
    redisAddress: redis:6379
    redisPassword:
      valueFrom:
        secretKeyRef:
          name: aip-ray
          key: redis_password
    externalStorageNamespace: aip
  headGroupSpec:
    rayStartParams:
      dashboard-host: 0.0.0.0
    resources:
      CPU: '0'
      control: '1'
    template:
      spec:
        terminationGracePeriodSeconds: 60
        securityContext:
          fsGroup: 1000
          fsGroupChangePolicy: OnRootMismatch
        containers:
          - name: ray-head
            image: registry.example.com/aip:0.1.0
            imagePullPolicy: IfNotPresent
            env:
              - name: AIP_HOME
                value: /var/lib/aip
              - name: RAY_USAGE_STATS_ENABLED
                value: '0'
              - name: RAY_START_HOOK
                value: aip.actors.launch.dashboard.keep_private
              - name: RAY_health_check_timeout_ms
                value: '3000'
              - name: RAY_health_check_period_ms
                value: '2000'
              - name: RAY_health_check_failure_threshold
                value: '4'
              - name: RAY_AUTH_SKIP_METRICS
                value: '1'
              - name: RAY_maximum_gcs_destroyed_actor_cached_count
                value: '100'
              - name: RAY_maximum_gcs_dead_worker_cached_count
                value: '100'
            resources:
              requests:
                cpu: '2'
                memory: 8Gi
              limits:
                memory: 8Gi
            securityContext:
              runAsNonRoot: true
              runAsUser: 1000
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                  - ALL
              seccompProfile:
                type: Unconfined
              appArmorProfile:
                type: Unconfined
            ports:
              - name: gcs
                containerPort: 6379
              - name: dashboard
                containerPort: 8265
            volumeMounts:
              - name: home
                mountPath: /var/lib/aip
            lifecycle:
              postStart:
                exec:
                  command:
                    - bash
                    - -c
                    - >-
                      until (exec 3<>/dev/tcp/127.0.0.1/6379) 2>/dev/null; do sleep 1; done; aip up --address 127.0.0.1:6379
              preStop:
                exec:
                  command:
                    - bash
                    - -c
                    - aip down
        volumes:
          - name: home
            persistentVolumeClaim:
              claimName: aip-home
  workerGroupSpecs:
    - groupName: agents
      replicas: 1
      minReplicas: 1
      maxReplicas: 20
      rayStartParams: {}
      resources:
        agent_slots: '2000'
      template:
        spec:
          terminationGracePeriodSeconds: 60
          containers:
            - name: ray-worker
              image: registry.example.com/aip:0.1.0
              imagePullPolicy: IfNotPresent
              env:
                - name: AIP_HOME
                  value: /var/lib/aip
                - name: RAY_USAGE_STATS_ENABLED
                  value: '0'
                - name: RAY_START_HOOK
                  value: aip.actors.launch.dashboard.keep_private
                - name: RAY_health_check_timeout_ms
                  value: '3000'
                - name: RAY_health_check_period_ms
                  value: '2000'
                - name: RAY_health_check_failure_threshold
                  value: '4'
                - name: RAY_AUTH_SKIP_METRICS
                  value: '1'
                - name: RAY_maximum_gcs_destroyed_actor_cached_count
                  value: '100'
                - name: RAY_maximum_gcs_dead_worker_cached_count
                  value: '100'
                - name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S
                  value: '45'
              resources:
                requests:
                  cpu: '4'
                  memory: 8Gi
                limits:
                  memory: 8Gi
              securityContext:
                runAsNonRoot: true
                runAsUser: 1000
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                    - ALL
                seccompProfile:
                  type: Unconfined
                appArmorProfile:
                  type: Unconfined
    - groupName: edge
      replicas: 0
      minReplicas: 0
      maxReplicas: 2
      rayStartParams: {}
      resources:
        edge_slots: '500'
      template:
        spec:
          terminationGracePeriodSeconds: 60
          containers:
            - name: ray-worker
              image: registry.example.com/aip:0.1.0
              imagePullPolicy: IfNotPresent
              env:
                - name: AIP_HOME
                  value: /var/lib/aip
                - name: RAY_USAGE_STATS_ENABLED
                  value: '0'
                - name: RAY_START_HOOK
                  value: aip.actors.launch.dashboard.keep_private
                - name: RAY_health_check_timeout_ms
                  value: '3000'
                - name: RAY_health_check_period_ms
                  value: '2000'
                - name: RAY_health_check_failure_threshold
                  value: '4'
                - name: RAY_AUTH_SKIP_METRICS
                  value: '1'
                - name: RAY_maximum_gcs_destroyed_actor_cached_count
                  value: '100'
                - name: RAY_maximum_gcs_dead_worker_cached_count
                  value: '100'
                - name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S
                  value: '45'
              resources:
                requests:
                  cpu: '4'
                  memory: 8Gi
                limits:
                  memory: 8Gi
              securityContext:
                runAsNonRoot: true
                runAsUser: 1000
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                    - ALL
                seccompProfile:
                  type: Unconfined
                appArmorProfile:
                  type: Unconfined
          nodeSelector:
            aip.io/zone: edge
