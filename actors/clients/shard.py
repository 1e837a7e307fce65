"""Requests to the checkpoint shard."""

from __future__ import annotations

from ..ipc.request import Client


class ShardClient(Client):
    process = "checkpoint-0"
