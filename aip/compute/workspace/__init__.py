"""Workspaces: files on which a model runs commands (docs/guides/workspace.md).

**A command turns one stored tree of files into the next.** It has no network and no secrets, and no process outlives it. So
it is no effect: one that a crash has cut off has changed nothing, and runs again.

    open the log ──► has this call's key? ── yes ──► its recorded result
                           │ no
    load the tree ──► make the folder equal to it ──► run ──► store what has changed ──► append (key, tree, result)

The last append is the only change that anybody sees, and it counts only if the log still ends where it did. The folder is a
cache in memory. It may be dropped at any time, and any node can make it again.

In a chat each step belongs to a turn, and a turn sees the steps of its own branch. So a regenerated answer begins with the
files that the first one began with. Other work has one line of steps.

Each workspace is an agent, whose key the runtime derives from its caller's work (`runtime/turns/turn.py`). So its calls pass
the guard as any others do, and its mailbox puts them in order.

    agent.py      the tools
    tree.py       a tree and its stored form; pure
    steps.py      the log of steps, and a store in memory
    stored.py     a tree with its store
    folders.py    runs a command on a tree
    text.py       `read` and `edit` on the bytes of a file; pure
"""
