"""Addresses as the broker compares them."""

from __future__ import annotations

import re

from ..ids import name_in_plan, plain_type

_VERSIONED = re.compile(r"([^/@]+@(?:[^/.]+\.)?)[0-9a-f]{12}(/.*)")


def unversioned(address: str) -> str:
    """An address with its project and without the digest of its code: it stays the same across an upgrade.

    That of a plan's agent has no digest of its configuration either, which the update of a service may change.
    """
    found = _VERSIONED.fullmatch(address)
    if found is None:
        return address
    if found[2].startswith("/r-") and name_in_plan(address):
        return f"{plain_type(address)}@{found[1].partition('@')[2]}{found[2]}"
    return found[1] + found[2]


def is_url(recipient: str) -> bool:
    return recipient.startswith(("https://", "http://"))
