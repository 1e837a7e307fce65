"""Builds the audit log entries that agents write with `ctx.note`.

    kind       note.KIND                                    the platform's own kinds never have this prefix
    subject    the agent's address
    detail     {"id": …, "run": …, "said": {…}, "personal": …}

The agent's values are stored under `said`, separate from the platform's fields (`run`, `tenant`, `by`, `code`). A kind that
ends in `refused` is not treated as a refusal. Values about a person go into `personal`. They are encrypted with that person's
key before the entry is written, so that they can be erased (`aip audit erase`).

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
PERSONAL = "personal"  # The key of the encrypted values in an entry's detail.
PERSON_CHARS_MAX = 1_000
KIND = re.compile(r"[a-z][a-z0-9_]*(\.[a-z][a-z0-9_]*){0,3}\Z")
KIND_CHARS_MAX = 64


def personal(person: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Wrap values that must be encrypted with a person's key, for merging into an audit entry's detail."""
    return {PERSONAL: {"of": person, "values": dict(values)}}


def is_person(name: Any) -> bool:
    return isinstance(name, str) and 0 < len(name) <= PERSON_CHARS_MAX


def audit_note(
    kind: str, said: Mapping[str, Any], person: str, values: Mapping[str, Any], limits: Limits
) -> tuple[dict[str, Any], int]:
    """Validate the arguments of `ctx.note`. Return them as an audit entry's detail, and its size in bytes. Raises `UserError`."""
    if not KIND.match(kind) or len(kind) > KIND_CHARS_MAX:
        raise UsageError(
            f"note({kind!r}): the kind must be a short name in lower case",
            hint="such as mail.sent; put variable values in the detail",
        )
    if bool(person) != bool(values) or (person and not is_person(person)):
        raise UsageError(
            f"note({kind!r}): `person` and `personal` must be given together",
            hint='person="ada@example.org", personal={"address": …}: the name is what `aip audit erase` takes',
        )
    detail = {"said": dict(said), **(personal(person, values) if person else {})}
    # The entry is stored as JSON: dates become text, and bytes become base64.
    encoded = msgspec.json.encode(codec.decode(codec.encode(detail, limits)))
    if len(encoded) > limits.note_bytes_max:
        raise InvalidPayload(
            f"note({kind!r}): the audit entry is too large: {len(encoded)} bytes are more than {limits.note_bytes_max}",
            hint="record a reference or a digest instead, since the audit log keeps its entries permanently",
        )
    plain: dict[str, Any] = msgspec.json.decode(encoded)
    return plain, len(encoded)
