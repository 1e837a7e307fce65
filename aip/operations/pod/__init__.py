"""Runs identical Kubernetes pods as one platform. Each pod runs `aip cluster pod`.

The pod that holds a Kubernetes Lease is the head, and runs the platform and its gateway. The other pods are its nodes. Three
pods each store a replica of the platform's data on their volumes, and these replicas form a Raft group. Every pod forwards its
port to the head's gateway.

    role    event                                       what the pod does
    node    the Lease has a new holder                  becomes a node of the new holder
    node    this pod acquires the free Lease            becomes the head: restores from a majority of the replicas, and starts
    head    the Lease has another holder                stops the platform at once, and becomes a node
    head    the platform ends, or loses its majority    stops the platform, releases the Lease, and becomes a node
    head    SIGTERM                                     drains, releases the Lease, and exits

The Lease only decides which pod tries to be the head. Safety comes from the replicas: after a restore, no write of an earlier
head is acknowledged (guarantee C3). A head can therefore keep serving while the Kubernetes API server is down. No other pod can
take the Lease during that time.

The modules:

supervisor   switches between the roles above
head         the process that starts the platform, and serves its gateway
messages     the messages between the supervisor and the head's process
lease        the Lease, and the state that the head publishes in it
node         the Ray node of a pod that is not the head
keys         stores keys and secrets in a Secret, since replicas never contain them
forwarder    forwards a pod's port to the head's gateway
api          the requests to Kubernetes
"""
