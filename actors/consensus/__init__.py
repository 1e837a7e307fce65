"""The processes of a platform with replicas (`aip/consensus`). With one replica none of them is started or imported.

member.py       a member of the Raft group, pinned to the node that has its folder, and the transport to it
folders.py      finds, makes and deletes the folders of members on the nodes
replicator.py   the group's one writer, on the control node
group.py        the orchestrator's part: starts these processes, and replaces lost members
restore.py      writes the files of a group into a data directory
"""
