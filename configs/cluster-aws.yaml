# A cluster on AWS, described for `aip cluster launch`. The keys are described in docs/operate/cluster.md.
name: aip
provider: aws
region: eu-central-1
image: registry.example.com/aip:0.1.0 # Made with configs/Dockerfile, in a registry of yours.
system: ami-0123456789abcdef0 # Sandboxes need Docker and Linux 5.12 or later, so do not use Ray's default.
head: {type: m7i.xlarge, disk_gb: 100}
workers: {type: m7i.2xlarge, min: 0, max: 20, slots: 4000}
edge: {type: t3.medium, max: 2, slots: 500}
