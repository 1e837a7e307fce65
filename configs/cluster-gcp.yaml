# A cluster on Google Cloud, described for `aip cluster launch`. The keys are described in docs/operate/cluster.md.
name: aip
provider: gcp
region: europe-west3
zone: europe-west3-a
project: my-project
image: europe-west3-docker.pkg.dev/my-project/aip/aip:0.1.0 # Made with configs/Dockerfile.
system: projects/my-project/global/images/family/docker # With Docker and Linux 5.12 or later, which sandboxes need.
head: {type: n2-standard-4, disk_gb: 100}
workers: {type: n2-standard-8, min: 0, max: 20, slots: 4000}
