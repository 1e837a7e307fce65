"""Backups and cluster deployments of a whole platform. Begin with `backup`.

package    its commands
backup     `aip backup` and `aip restore`
cluster    `aip cluster`: the files that `ray up`, KubeRay and Kubernetes read
pod        `aip cluster pod`: runs identical Kubernetes pods as one platform
"""
