"""What operators do with a whole platform. Each folder stands behind one command. Begin with `backup`.

backup     `aip backup` and `aip restore`
cluster    `aip cluster`: the files that `ray up`, KubeRay and Kubernetes read
pod        `aip cluster pod`: equal pods of Kubernetes as one platform
"""
