"""Addresses as the broker compares them."""

from __future__ import annotations

import re

_VERSIONED = re.compile(r"([^/@]+@(?:[^/.]+\.)?)[0-9a-f]{12}(/.*)")


def unversioned(address: str) -> str:
    """An address with its project and without the digest of its code: it stays the same across an upgrade."""
    found = _VERSIONED.fullmatch(address)
    return found[1] + found[2] if found else address


def is_url(recipient: str) -> bool:
    return recipient.startswith(("https://", "http://"))
