"""Workspaces: files on which a model runs commands (docs/guides/sandbox.md).

**A command turns one stored tree of files into the next.** It has no network and no secrets, and no process outlives it. It is
therefore not an effect: a command interrupted by a crash has changed nothing, and runs again.

    open the log ──► has this call's key? ── yes ──► its recorded result
                           │ no
    load the tree ──► make the folder equal to it ──► run ──► store what has changed ──► append (key, tree, result)

The final append is the only visible change, and it succeeds only if no other step was appended meanwhile. The folder is an
in-memory cache. It may be dropped at any time, and any node can rebuild it.

In a chat, each step (a tool call that changes files) belongs to a turn, and a turn sees only the steps of its own branch of the
conversation. A regenerated answer therefore starts from the same files as the original answer did. Outside chats, a workspace
has a single sequence of steps.

Each workspace is an agent, so the guard checks its calls like any others, and its mailbox serializes them. The runtime derives
the agent's key from the caller's conversation or task (`runtime/turns/turn.py`).

    agent.py      the tools
    tree.py       a file tree and its stored form, without I/O
    steps.py      the log of steps, and an in-memory store for tests and rehearsals
    stored.py     loads a tree from the store, and commits its changes
    folders.py    runs a command on a tree
    text.py       `read` and `edit` on the bytes of a file, without I/O
"""
