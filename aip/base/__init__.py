"""Ids, formats and system calls for all other packages. It imports none of them. Begin with `ids.py`.

ids.py           addresses of agents, names of capabilities, ids of messages and runs
principals.py    ids of the people and programs on whose behalf work is done
shield.py        protects work from the cancellation of a task that waits for it
signatures.py    reads signatures and annotations, which may name types that do not exist yet
time_scale.py    the factor by which tests shorten leases and grace periods
formats          amounts, canonical JSON, JSON Schema, cron lines and text files
system           the differences between Linux and macOS, private files, optional dependencies
"""
