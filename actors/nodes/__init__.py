"""Manages a cluster's nodes: the node agent that monitors each node, and the orchestrator's view of all nodes.

agent               the process on each node that kills processes that hang or disobey a kill order
admission           how a node that joins receives the platform's key
cluster             which nodes exist, which are needed, and which are draining
sync                policies, code and logs between the control node and the others
secrets             secrets of the control node for agents elsewhere
"""
