"""Describes how a sender signs its webhooks with an HMAC. Pure.

A plan writes such a description under a trigger's `webhook` (`parse/signature_scheme.py`), and the senders that AIP knows by name
have one each (`webhook_senders.py`). `aip/protocols/signed_webhooks.py` verifies a request against it.

A stored trigger has only the keys that its plan writes, so the defaults here must never change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal

import msgspec

TOLERANCE_S = 300.0  # The allowed clock difference, the same as in the vendors' packages.
# Splitting `Scheme.signed` at this pattern puts the names at the odd positions.
PLACEHOLDER = re.compile(r"\{([^{}]*)\}")
HEADER = "header."  # The prefix of a placeholder that stands for a header's value.


class Place(msgspec.Struct, frozen=True):
    """Where a request has a value: in a header, in an item of the signature's header, or at a dotted path of the body."""

    header: str = ""
    prefix: str = ""
    body: str = ""

    def __str__(self) -> str:
        return (
            f"the header {self.header}"
            if self.header
            else f"the item {self.prefix}"
            if self.prefix
            else f"the body's {self.body}"
        )


class Timestamp(Place, frozen=True):
    format: str = "seconds"
    tolerance: float = TOLERANCE_S


class Challenge(Place, frozen=True):
    answer: dict[str, str] = {}


class Answer(msgspec.Struct, frozen=True):
    """The response that a sender expects for each event that it has delivered."""

    body: str = ""
    content_type: str = "text/plain"


class Scheme(msgspec.Struct, frozen=True):
    """The fields are the keys of a plan's `webhook`, where they are described."""

    header: str
    prefix: str = ""
    separators: str = ""
    signed: str = "{body}"
    algorithm: str = "sha256"
    encoding: str = "hex"
    secret_encoding: str = "text"  # noqa: S105 - the name of an encoding
    timestamp: Timestamp | None = None
    id: Place | Literal["digest"] = "digest"
    type: Place | None = None
    challenge: Challenge | None = None
    answer: Answer | None = None

    def items(self, headers: Mapping[str, str], prefix: str) -> list[str]:
        """Return the items of the signature's header that begin with `prefix`, without that prefix."""
        value = headers.get(self.header.lower(), "")
        items = re.split(f"[{re.escape(self.separators)}]", value) if self.separators else [value]
        return [item.removeprefix(prefix) for item in items if item and item.startswith(prefix)]

    def value_at(self, place: Place | str | None, headers: Mapping[str, str], data: Any = None) -> Any:
        """Return the value that a request has at `place`, or None. `data` is the parsed body."""
        if not isinstance(place, Place):
            return None
        if not place.body:
            return (
                headers.get(place.header.lower())
                if place.header
                else next(iter(self.items(headers, place.prefix)), None)
            )
        value = data
        for key in place.body.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        # The name of a form's field may have dots of its own.
        return data.get(place.body) if value is None and isinstance(data, dict) else value
