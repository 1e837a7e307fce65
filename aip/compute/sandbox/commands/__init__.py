"""Runs confined shell commands in a folder that lies in memory. `aip/compute/workspace` keeps that folder equal to a stored tree.

    cell ── launcher ── keeper ── bash ── its programs

The *launcher* is started once for a cell, and sees no file of any person. It forks a *keeper* for each folder, into new
namespaces. The keeper is the first process there, so the kernel ends all others with it, and it ends when its socket closes.

The keeper is trusted, and a command is not: it has another user or no capabilities, and a filter of system calls. The keeper
touches the folder only while no process of a command exists. It follows no link, and its root has no file of the host that a
command could not read too.

    wire.py        the requests to a keeper, and the entries of a folder
    client.py      the cell's side
    launcher.py    the launcher, and the keeper's loop
    root.py        the files that a command sees, and its confinement
    folder.py      writes entries, and finds what a command has changed
    command.py     runs one command within its limits
"""
