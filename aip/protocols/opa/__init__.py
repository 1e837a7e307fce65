"""OPA's REST API on top of AIP's policy engine, so that any OPA client can query AIP instead."""

from .app import app
from .server import Server

__all__ = ["Server", "app"]
