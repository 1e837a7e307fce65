"""Manages a cluster's nodes: the node agent that monitors each node, and the orchestrator's view of all nodes.

agent               runs on each node, and kills processes that hang or disobey a kill order
admission           delivers the platform's root key to a joining node
cluster             tracks which nodes exist, which are needed, and which are about to shut down
sync                copies policies, code and logs between the control node and the others
secrets             serves the control node's secrets to agents on other nodes
"""
