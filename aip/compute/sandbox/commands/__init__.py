"""Runs confined shell commands in an in-memory folder. `aip/compute/workspace` keeps that folder in sync with a stored tree.

    cell ── launcher ── keeper ── bash ── its programs

The *launcher* is started once per cell, and sees no user's files. For each folder it forks a *keeper* into new namespaces. The
keeper is PID 1 there, so the kernel kills all other processes when the keeper exits, which it does when its socket closes.

The keeper is trusted, but a command is not: it runs as another user or without capabilities, under a system call filter. The
keeper touches the folder only while no command process exists. It follows no links, and its root contains no host file that a
command could not also read.

    wire.py        the requests to a keeper, and the entries of a folder
    client.py      the cell's side
    launcher.py    the launcher, and the keeper's loop
    root.py        the files that a command sees, and its confinement
    folder.py      writes entries, and finds what a command has changed
    command.py     runs one command within its limits
"""
