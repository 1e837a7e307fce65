# A cluster on Kubernetes, described for `aip cluster render`. The keys are described in docs/operate/cluster.md.
name: aip
provider: kuberay
image: registry.example.com/aip:0.1.0 # Made with configs/Dockerfile, in a registry of yours.
workers: {min: 1, max: 20, slots: 2000}
edge: {max: 2, slots: 500}
redis: redis:6379 # Ray's state outlives the head's pod; the platform's own is on the volume.
