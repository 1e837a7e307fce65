"""Stores the record of an effect, and builds its doubt. Only `effect_table.py` may import this module.

A record is stored as the byte `TAG`, which neither MessagePack nor UTF-8 uses, and a `Record`. The forms of earlier releases
are converted on reading:

    status    stored value                       meaning
    begun     an address, or nothing             open; the address is the one that the agent had then
    done      [digest, result]                   a connector's effect
    done      {b"given", b"result", b"task"}     a function or a capability with a digest of its arguments
    done      {b"raised"}                        a try that has raised an exception
    done      any other value                    a result without a digest, which a person may have entered
    done      nothing                            a result that was erased with a person's data
"""

from __future__ import annotations

from enum import Enum
from typing import Any

import msgspec

from ...base.ids import project_of
from .. import codec
from ..ports import ANY_REQUEST, EffectRequest
from .doubt import SAYS_CHARS_MAX, WHY_CHARS_MAX, Doubt, cut, doubt_id

TAG = b"\xc1"
# An earlier release has ended the 16 bytes of a capability's digest with one more: `c` for a call, or `s` for a message.
_DIGEST_BYTES = 16


class State(Enum):
    NEW = "new"  # No try has begun, or each has certainly changed nothing.
    OPEN = "open"  # A try has begun, and has no outcome.
    SUSPECT = "suspect"  # A try has ended without a result, may have acted, and no person has been asked.
    DONE = "done"
    ENTERED = "entered"  # A person has said that the act has happened, and has entered its result.


class Record(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The ledger's record of one key. `request` is that of the try which has made the record."""

    state: State
    request: EffectRequest = ANY_REQUEST
    result: bytes = codec.NIL
    why: str = ""  # The class of a suspect try's error.
    # The address under which an outside system knows an open act, if the agent has another one now.
    begun_by: str = ""
    is_repeat: bool = False  # Whether an open try under a business key follows one that may have acted.


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode
_of_connector = msgspec.msgpack.Decoder(tuple[bytes, msgspec.Raw]).decode


def encode(record: Record) -> bytes:
    return TAG + _encode(record)


def opened(stored: bytes | None) -> Record:
    """Decode the stored record of an open act."""
    if stored and stored.startswith(TAG):
        return _decode(stored[1:])
    return Record(State.OPEN, begun_by=(stored or b"").decode())


def of_ended(stored: bytes | None, is_of_connector: bool) -> Record:
    if not stored:
        return Record(State.DONE)
    if stored.startswith(TAG):
        return _decode(stored[1:])
    if is_of_connector:
        digest, result = _of_connector(stored)
        return Record(State.DONE, EffectRequest(digest), bytes(result))
    match codec.decode(stored):
        case {b"raised": why}:
            return Record(State.SUSPECT, why=why)
        case {b"given": given, b"result": value, **more}:
            return Record(State.DONE, _earlier_request(given, more.get(b"task")), _encode(value))
    return Record(State.ENTERED, result=stored)


def _earlier_request(given: bytes, requester: Any) -> EffectRequest:
    """`requester` is `RUN/TASK/ITEM`, or `/` and the digest of a person."""
    if len(given) == _DIGEST_BYTES:
        return EffectRequest(given)
    run, _, rest = (requester or "").partition("/")
    task, person = (rest, None) if run else (None, rest or None)
    return EffectRequest(given[:-1], True, given.endswith(b"s"), run, task, person)


def new_doubt(unique: str, agent: str, key: str, effect: str, at_s: float, why: str, **fields: Any) -> Doubt:
    """Describe an act for the person who resolves it. `unique` tells this try from all others. `fields` are those of `Doubt`."""
    fields["project"] = fields.get("project") or project_of(agent)
    fields["says"] = cut(fields.get("says", ""), SAYS_CHARS_MAX)
    return Doubt(doubt_id(unique), agent, key, effect, at_s, cut(why, WHY_CHARS_MAX), **fields)
