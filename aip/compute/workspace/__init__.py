"""Workspaces: files on which a model runs commands (docs/guides/workspace.md).

**A command turns one stored tree of files into the next.** It has no network and no secrets, and no process outlives it. It is
therefore not an effect: a command interrupted by a crash has changed nothing, and runs again.

    open the log ──► has this call's key? ── yes ──► its recorded result
                           │ no
    load the tree ──► make the folder equal to it ──► run ──► store what has changed ──► append (key, tree, result)

The final append is the only visible change, and it succeeds only if no other step was appended meanwhile. The folder is an
in-memory cache. It may be dropped at any time, and any node can rebuild it.

In a chat, each step belongs to a turn, and a turn sees the steps of its own branch. A regenerated answer therefore starts from
the same files as the original answer did. Other work has a single sequence of steps.

Each workspace is an agent, whose key the runtime derives from its caller's work (`runtime/turns/turn.py`). Its calls therefore
are checked by the guard like any others, and its mailbox serializes them.

    agent.py      the tools
    tree.py       a tree and its stored form; pure
    steps.py      the log of steps, and a store in memory
    stored.py     a tree with its store
    folders.py    runs a command on a tree
    text.py       `read` and `edit` on the bytes of a file; pure
"""
