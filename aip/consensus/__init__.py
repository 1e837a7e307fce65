"""Replicas of a home: a Raft group keeps a copy of its files, and what a majority has survives the loss of the control node.

Begin with `raft.py`. The folder `council` has the other kind of consensus: PBFT among projects that do not trust each other.

    journals and files of the home ─► watcher.py ─► replicator.py ─► client.py ─► member.py ─► raft.py
           (home_files.py says which)                                                └─► member_store.py ─► file_table.py

    raft.py, log.py, members.py, progress.py, messages.py     the core of Raft
    requests.py                                               what members answer
    repair.py                                                 which member is added, promoted or removed next
    settings.py                                               `consensus:` of aip.yaml, and the group of a home

The group replicates bytes as they are on the control node's disk, not decoded records. So journals, artifacts and the audit log
share one order, members of a sealed home need no key, and changes made while no platform ran are found at the next start.
"""
