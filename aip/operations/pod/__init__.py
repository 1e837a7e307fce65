"""Runs identical Kubernetes pods as one platform. Each pod runs `aip cluster pod`.

The holder of a Lease is the head, and runs the platform and its gateway. The other pods are its nodes. Three pods store a
member of the Raft group on their volumes, and every pod forwards its port to the head's gateway.

    state   until                                       then
    node    the Lease has another holder                become a node of the new holder
            this pod acquires the free Lease            head: restore from a majority of the replicas, and start
    head    the Lease has another holder                stop the platform at once, and become a node
            the platform ends, or loses its majority    stop it, release the Lease, and become a node
            SIGTERM                                     drain, release the Lease, exit

The Lease only decides which pod tries to be the head. Safety comes from the replicas: after a restore, no write of an earlier
head is acknowledged (semantics C3). So a head keeps serving while the API server is down, when no other pod can take the Lease
either.

supervisor   the states above
head         the process that starts the platform, and serves its gateway
messages     the messages between the supervisor and the head's process
lease        the Lease, and the state that the head publishes in it
node         the Ray node of a pod that is not the head
keys         stores keys and secrets in a Secret, since replicas never contain them
mounted      settings and access keys from a folder that an operator mounts
forwarder    forwards a pod's port to the head's gateway
api          the requests to Kubernetes
"""
