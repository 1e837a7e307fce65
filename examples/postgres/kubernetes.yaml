# Three replicas without volumes. The Secret `shop` has AIP_DATABASE_URL and AIP_DATABASE_KEY.
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 3
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 60  # The holder gives work in progress 20 s to end.
      containers:
        - name: shop
          image: shop:1
          env: [{name: AIP_ENVIRONMENT, value: production}]  # Keep this out of the Secret, which people copy.
          envFrom: [{secretRef: {name: shop}}]
          ports: [{containerPort: 8000}]
          readinessProbe: {httpGet: {path: /ready, port: 8000}}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  selector: {app: shop}
  ports: [{port: 80, targetPort: 8000}]
