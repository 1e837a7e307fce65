"""Clients for a platform that runs on this machine or behind a gateway.

    with aip.connect(start=True) as platform:
        run = platform.submit(Path("plan.yaml"), {"name": "Ada"})
        for view in platform.watch(run):
            print(view["state"])

Begin with the package `api`, which declares the methods of every client. `local.py` is the client for the platform's own machine,
and `remote.py` is the HTTP client. The `deployment` package checks and packs a plan, and starts its pools.

Every `aip` command imports this package for `Place`, a platform's address. Only some commands connect to a platform, so the
client classes are imported on first use.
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
