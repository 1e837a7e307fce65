"""The nodes of a cluster: the agent that watches over each, and the orchestrator's view of all.

agent               the process on each node that ends what hangs or disobeys a kill order
admission           how a node that joins receives the platform's key
cluster             which nodes there are, which are needed, and which are about to go
sync                policies, code and logs between the control node and the others
secrets             secrets of the control node for agents elsewhere
"""
