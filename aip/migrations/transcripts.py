"""Converts the transcripts of earlier releases on reading, and says which of them cannot go on by themselves. Pure.

Records of `aip/v2` and `aip/v3` differ only in their attempts. `aip/v1` knew a step by a fingerprint of its code, and numbered
the keys of effects. Its records get the digests that a replay compares today, and keep their keys:

    record                                   its digest
    a step or effect with arguments          that of the arguments, which `Values.given` has had all along
    a sleep, an event, a message, a request  that of the recorded request
    a step without arguments, or a closure   none, so it is matched by its name and order

Nothing stored is rewritten.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from ..errors import InvalidPayload
from ..runtime import codec
from ..runtime.durable.arguments import NO_ARGUMENTS, digest_of
from ..runtime.durable.event_claims import CLAIM_FAMILY
from ..runtime.durable.step_request import DEADLINE, SLEEP, short_digest, step_family
from ..runtime.state.repeat_table import derived_key
from ..runtime.transcripts import typed_values
from ..runtime.transcripts.transcript import (
    Attempt,
    Entry,
    Step,
    StepBegun,
    StepEnded,
    Transcript,
    Values,
    decode_entry,
)
from .attempts import COMPLETE, is_former_attempt, origin_of
from .client_keys import METHOD_CALL
from .versions import V1

CHECKPOINT = "step aip.checkpoint"
NAMED_MAX = 10  # A reason names this many acts or causes, and counts the others.


def decode_entries(entries: Sequence[bytes], work_key: str) -> Iterator[Entry]:
    """Return a transcript's entries in the form that a replay needs. `work_key` is the idempotency key of its work."""
    if entries and is_former_attempt(entries[0]):
        return converted(entries, work_key)
    return map(decode_entry, entries)


def converted(entries: Sequence[bytes], work_key: str) -> Iterator[Entry]:
    is_v1 = origin_of(entries[0]).version == V1
    digests: dict[int, bytes] = {}
    for data in entries:
        entry = _decoded(data)
        if isinstance(entry, Attempt):
            is_v1 &= is_former_attempt(data)
        elif is_v1 and isinstance(entry, StepBegun):
            entry = _with_family(entry)
            # A further try of a step has its request only if it has arguments.
            if entry.number not in digests or entry.kind == "model" or (entry.values and entry.values.given):
                digests[entry.number] = _digest(entry, work_key)
            entry = replace(entry, digest=digests[entry.number])
            if entry.family == CHECKPOINT:
                # As a step with arguments, it stops a `ctx.update` in its place, which would make the change again.
                entry = replace(entry, values=replace(entry.values or Values(), given=NO_ARGUMENTS))
        yield entry


def _with_family(step: StepBegun) -> StepBegun:
    return replace(step, family=step.family or (step_family(step.name) if step.kind == "step" else step.name))


def _digest(step: StepBegun, work_key: str) -> bytes:
    given = step.values.given if step.values else b""
    if step.kind == "effect" and step.digest != short_digest(step.key.encode()):
        if _is_closure(step):
            return b""
        arguments = given or (
            NO_ARGUMENTS if step.request == codec.NIL else digest_of(codec.decode(step.request))
        )
        scope = step.name.removesuffix(f"effect {step.capability}").strip()
        return short_digest(derived_key(work_key, scope, step.capability, arguments).encode())
    if step.kind == "tell" and step.family.startswith("send "):
        return digest_of({"": (hashlib.sha256(step.request).digest(), None)})
    if step.kind != "step" or step.digest == short_digest(step.request):
        return step.digest
    if step.family in (SLEEP, DEADLINE, CLAIM_FAMILY) and isinstance(
        request := codec.decode(step.request), dict
    ):
        return digest_of({"": (request.get("name", request.get("duration_s")),)})
    return given


def _is_closure(step: StepBegun) -> bool:
    if step.values is None or step.kind == "tell" or step.family == CHECKPOINT:
        return False
    return bool(step.values.spare_3) and not step.values.given


def _decoded(data: bytes) -> Entry:
    """Return an entry whose `Values.spare_3` is empty unless the step's function has held variables.

    `aip/v1` stored their digests there. For a function without any, it stored the digest of the loops around the step, which
    the values have once more in their seventh place.
    """
    entry = decode_entry(data)
    if isinstance(entry, StepBegun) and entry.values and entry.values.spare_3:
        loops = msgspec.msgpack.decode(data)[-1][6:7]
        return (
            replace(entry, values=replace(entry.values, spare_3=b""))
            if loops == [entry.values.spare_3]
            else entry
        )
    return entry


def hazards(entries: Sequence[bytes]) -> list[str]:
    """Return why a replay of this work under today's rules could go wrong, each with its source line if that is recorded."""
    origin = origin_of(entries[0])
    if origin.level < COMPLETE:
        return ["its release did not record all kinds of acts"]
    steps = Transcript(map(_decoded, entries)).steps.values()
    # Only a request in a scope of its own has that scope in its family. Any other is matched by its content.
    found = [
        f"{_named(step)} may be asked again"
        for step in (steps if origin.has_older_requests else ())
        if step.begun.kind == "model" and " " not in step.begun.family
    ]
    if origin.version != V1:
        return list(dict.fromkeys(found))
    for step in steps:
        if _is_closure(step.begun):
            found.append(f"{_named(step)} has a closure")
        if METHOD_CALL in step.begun.key and step.begun.kind == "call":
            found.append(f"{_named(step)} is called as a method")
        if step.begun.family == CHECKPOINT:
            found.append(f"{_named(step)} has saved attributes")
        found += [
            f"{_named(step)} has changed {name}" for name in (changed_by(step.ended) if step.ended else ())
        ]
    for data in entries:
        match msgspec.msgpack.decode(data) if data[1:3] == b"\xa1n" else None:
            case [_, bytes(note)]:
                found += [f"it uses self.{name}" for name in _attributes_in(note)]
    return list(dict.fromkeys(found))


def _attributes_in(note: bytes) -> list[str]:
    match msgspec.msgpack.decode(note):
        case ["v", _, _, _, _, dict(read), list(changed), *_]:
            return [*changed, *read]
    return []


def acts_in(entries: Sequence[bytes]) -> list[str]:
    """Return the names of the steps that have acted or may have, with their source lines."""
    return [
        _named(step) for step in Transcript(map(decode_entry, entries)).steps.values() if step.may_have_acted
    ]


def _named(step: Step) -> str:
    where = step.begun.values.where if step.begun.values else ""
    return f"{step.begun.name} ({where})" if where else step.begun.name


def listed(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMED_MAX]) + (
        f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    )


def changed_by(ended: StepEnded) -> list[str]:
    """Return the names of the context's fields, closures and global variables that a framework's call has changed."""
    names: list[str] = []
    with suppress(
        InvalidPayload, AttributeError, LookupError, TypeError, ValueError
    ):  # Any other step may have a result of any shape.
        if ended.raised:
            more = _bare(codec.decode(ended.raised)["attributes"])["aip_record"]
        else:
            _, more = _bare(codec.decode(ended.result or b"\xc0"))
        match more:
            case {"context": {"number": int(), "changes": list(changes)}}:
                names += [str(change["shown"]) for change in changes]
        match more:
            case {"globals": {"process": str(), "changed": dict(variables)}}:
                names += map(str, variables)
    return list(dict.fromkeys(names))


def _bare(packed: Any) -> Any:
    """Return a packed value without restoring its objects, whose classes would have to be imported."""
    if isinstance(packed, dict) and b"by" in packed:
        packed = packed[b"value"]
    return typed_values.tree_of(packed) or packed
