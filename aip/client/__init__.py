"""Clients for a platform that runs on this machine or behind a gateway.

    with aip.connect(start=True) as platform:
        run = platform.submit(Path("plan.yaml"), {"name": "Ada"})
        for view in platform.watch(run):
            print(view["state"])

Begin with `interface.py`, which defines the methods of every client. `local.py` is the client for the platform's own machine,
and `remote.py` is the HTTP client. The `deployment` package checks and packs a plan, and starts its pools. The clients are
imported on first use, because every `aip` command reads the platform's address (`Place`) but only some commands connect.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .async_platform import AsyncPlatform, AsyncUserClient
    from .interface import Place
    from .local import Platform, connect, whoami
    from .remote import RemotePlatform
    from .users import UserClient

__all__ = [
    "AsyncPlatform",
    "AsyncUserClient",
    "Place",
    "Platform",
    "RemotePlatform",
    "UserClient",
    "connect",
    "whoami",
]


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    modules = {
        "AsyncPlatform": "async_platform",
        "Place": "interface",
        "RemotePlatform": "remote",
        "AsyncUserClient": "async_platform",
        "UserClient": "users",
    }
    return getattr(importlib.import_module(f".{modules.get(name, 'local')}", __name__), name)
