# A cluster of existing machines, described for `aip cluster launch`. The keys are described in docs/operate/cluster.md.
name: aip
provider: local
hosts:
  head: 10.0.0.1
  workers: [10.0.0.2, 10.0.0.3]
  edge: [10.0.0.4]
user: aip
key: ~/.ssh/id_ed25519
environment: /opt/aip # The same Python environment on each of them: `pip install` of the same wheel.
