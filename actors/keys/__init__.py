"""Manages the keys that are secret-shared among a platform's nodes (`aip/identity/threshold`).

This package starts no process, and is imported only if such keys are used.

files.py       reads the keys' public records, and lists all keys of a data directory
holders.py     stores a node's key shares; runs in the node agent
keeper.py      coordinates signing, distributes shares and replaces lost holders; runs in the audit log's process
client.py      sends requests to the keeper, and wraps the shared key that signs credentials
recovery.py    creates recovery shares for people, and recovers keys with them
"""
