"""Requests to the registry."""

from __future__ import annotations

from ..ipc.request import Client

CHANGE_EVERY_S = 60.0  # Each change of a reputation makes cells decide anew on messages of that agent.


class RegistryClient(Client):
    process = "registry"
