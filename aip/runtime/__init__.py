"""The actor runtime, without Ray: it delivers messages to agents, guards them, and records their steps.

Begin with `envelope.py`, the message, and `hosting/cell.py`, the worker process that sends and receives it.

    hosting        starts agents, and serves their mailboxes
    turns          one agent handles one message
    durable        records the steps of a turn, and replays them
    state          checkpoints, effects and versions of agents
    transcripts    the stored records of steps
    delivery       calls, routing, frames and placement
    guard          the checks of each call: credentials, policies and approvals
    journal        the log on disk behind every durable state machine
    supervision    restarts, by the rules of OTP

Time, storage and transport come in through the interfaces of `ports.py`.
"""
