"""Threshold keys on a platform (`aip/identity/threshold`).

They have no process of their own, and this package is imported only if they are used.

files.py       the public records in a data directory, and the list of its keys
holders.py     the holder in a node agent
keeper.py      the coordinator in the audit log's process: signs, deals, and replaces lost holders
client.py      requests to the keeper, and the issuing key as its users see it
recovery.py    deals recovery shares, and recovers keys with them
"""
