"""What operators do with a whole platform. Each folder stands behind one command, and begins with its own docstring.

backup     `aip backup` and `aip restore`
cluster    `aip cluster`: the files that `ray up`, KubeRay and Kubernetes read. Begin with `cluster/spec.py`.
pod        `aip cluster pod`: equal pods of Kubernetes as one platform
"""
