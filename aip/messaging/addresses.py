"""Classifies the recipient addresses of durable messages."""

from __future__ import annotations

from ..base.ids import unversioned as unversioned


def is_url(recipient: str) -> bool:
    return recipient.startswith(("https://", "http://"))
