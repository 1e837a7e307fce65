"""Entries of agents in the audit log (`ctx.note`).

    kind       note.KIND                                    no kind of the platform begins so
    subject    the agent's address
    detail     {"id": …, "run": …, "said": {…}, "personal": …}

The author's own values are under `said`, apart from those of the platform (`run`, `tenant`, `by`, `code`); a kind that ends in
`refused` is no refusal. Values about a person go into `personal`. They are encrypted under a key of that person's before the
entry is written, so that the person can be forgotten (`aip audit erase`).

An agent that writes more than its rate allows has to wait, so that it cannot fill the disk of the log.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from ...errors import InvalidPayload, UsageError
from ...storage.settings import Limits
from .. import codec

PREFIX = "note."
PERSONAL = "personal"  # The member of a detail whose values are encrypted.
PERSON_CHARS_MAX = 1_000
KIND = re.compile(r"[a-z][a-z0-9_]*(\.[a-z][a-z0-9_]*){0,3}\Z")
KIND_CHARS_MAX = 64


def personal(person: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """For a note's detail: `{"capability": "mail", **personal("ada@example.org", {"address": …})}`."""
    return {PERSONAL: {"of": person, "values": dict(values)}}


def is_person(name: Any) -> bool:
    return isinstance(name, str) and 0 < len(name) <= PERSON_CHARS_MAX


def audit_note(
    kind: str, said: Mapping[str, Any], person: str, values: Mapping[str, Any], limits: Limits
) -> tuple[dict[str, Any], int]:
    """The author's part of the entry's detail, and its size in bytes. Raises `UserError`."""
    if not KIND.match(kind) or len(kind) > KIND_CHARS_MAX:
        raise UsageError(
            f"note({kind!r}): a kind is a short name in lower case",
            hint="such as mail.sent; what varies belongs into the detail",
        )
    if bool(person) != bool(values) or (person and not is_person(person)):
        raise UsageError(
            f"note({kind!r}): personal values have a person, and a person has values",
            hint='person="ada@example.org", personal={"address": …}: the name is what `aip audit erase` takes',
        )
    detail = {"said": dict(said), **(personal(person, values) if person else {})}
    # As JSON: dates are text, bytes base64.
    told = msgspec.json.encode(codec.decode(codec.encode(detail, limits)))
    if len(told) > limits.note_bytes_max:
        raise InvalidPayload(
            f"note({kind!r}): {len(told)} bytes are more than {limits.note_bytes_max}",
            hint="note a reference or a digest: the log keeps its entries permanently",
        )
    plain: dict[str, Any] = msgspec.json.decode(told)
    return plain, len(told)
