"""OPA's REST API for AIP's policy, so that any OPA client can query AIP instead."""

from .app import app
from .server import Server

__all__ = ["Server", "app"]
