"""Replication of a data directory by a Raft group. Files that a majority has stored survive the loss of the control node.

Begin with `raft.py`. The folder `council` has the other kind of consensus: PBFT among projects that do not trust each other.

    files of the data directory ────► watcher.py ─► replicator.py ─► client.py ─► member.py ─► raft.py
           (chosen by file_treatment.py)                                                    └─► member_store.py ─► file_table.py

    raft.py, log.py, members.py, progress.py, messages.py     the core of Raft
    requests.py                                               the requests that members handle
    repair.py                                                 decides which member to add, promote or remove next
    settings.py                                               `consensus:` of aip.yaml, and the group of a data directory

The group replicates bytes as they are on the control node's disk, not decoded records. So journals, artifacts and the audit log
share one order, members need no key for encrypted data, and changes made while no platform ran are detected at the next start.
"""
