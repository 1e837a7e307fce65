name: shop
provider: local  # your own hosts; or aws, gcp, kuberay
hosts:
  head: 10.0.0.1
  workers: [10.0.0.2, 10.0.0.3]
user: aip
environment: /opt/aip  # the Python environment with AIP on each host
