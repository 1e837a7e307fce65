"""Stores what a piece of work has done without recording steps, so that a further attempt does not do it again (semantics W30).

The log of a piece of work is a list of `Act` entries, which `turns/acts.py` writes and interprets. It lies among the effect
records of the work's agent, and so follows upgrades, erasure and retention as they do:

    aip.acts:CAPABILITY:WORK      the `_Head`, with the newest entries
    aip.acts:CAPABILITY:WORK#N    the entries of the full page N

An attempt reads the log once, at its start. A call of an earlier attempt may still be on its way then, and add an entry later.
So the log refuses a new act of any attempt that has not seen all acts of the others. If the earlier attempts have ended, the
new one takes the log over by reading it. The log then refuses their late calls instead.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ..ports import Act, Attempted
from ..transcripts.transcript import Superseded, TooManySteps

PREFIX = "aip.acts:"
PAGE_BYTES = 2_048  # Each addition journals the newest page again, so pages are small.
# The size beyond which a log takes no more entries, so that it fits in one answer. An act takes about 150 bytes.
LOG_BYTES_MAX = 10 * 2**20


class _Head(msgspec.Struct, array_like=True):
    entries: list[tuple[str, Act]] = []  # Each entry is paired with the attempt that has added it.
    pages: int = 0
    count: int = 0
    size_bytes: int = 0
    writer: str = ""  # The attempt that has added the latest act.


Find = Callable[[str], bytes | None]
_encode = msgspec.msgpack.Encoder().encode
_head = msgspec.msgpack.Decoder(_Head).decode


def log_key(capability: str, work: str) -> str:
    return f"{PREFIX}{capability}:{work}"


def capability_in(key: str) -> str:
    """Return the capability whose work the log with this ledger key belongs to."""
    return key[len(PREFIX) :].rpartition(":")[0]


def read(find: Find, key: str) -> list[Act]:
    """Return the entries of a log. `find` returns the value that the agent's ledger has for a key."""
    head = _head(find(key) or b"\x90")
    if head.size_bytes > LOG_BYTES_MAX:
        raise TooManySteps(
            f"cannot start again: an earlier attempt has done more than the {LOG_BYTES_MAX >> 20} MiB of its records hold"
        )
    return [act for _, act in _entries(find, key, head)]


def added(find: Find, to: Attempted, acts: list[Act], reader: str = "") -> list[tuple[str, bytes]]:
    """Return the ledger's keys and values that add `acts` to a log, which `reader` may have taken over. Raises `Superseded`."""
    head = _head(find(to.key) or b"\x90")
    if head.size_bytes > LOG_BYTES_MAX or not (head.count or any(map(_begins_log, acts))):
        return []
    if made := [act for act in acts if act.status == "made"]:
        if reader not in ("", to.attempt):
            _check_logged(_entries(find, to.key, head), made)
            return []
        if head.writer != to.attempt and head.count != to.known and _is_behind(find, to, head, made):
            return []
        head.writer = to.attempt
    head.entries += [(to.attempt, act) for act in acts]
    head.count, head.size_bytes = head.count + len(acts), head.size_bytes + len(_encode([to.attempt, *acts]))
    if len(value := _encode(head)) <= PAGE_BYTES:
        return [(to.key, value)]
    page = f"{to.key}#{head.pages}", value
    return [page, (to.key, _encode(msgspec.structs.replace(head, entries=[], pages=head.pages + 1)))]


def _begins_log(act: Act) -> bool:
    """A success, and a wait or a failure without data, matter only after an act."""
    return act.status != "succeeded" and (act.status not in ("waits", "failed") or bool(act.data))


def _is_behind(find: Find, to: Attempted, head: _Head, made: list[Act]) -> bool:
    """Return whether another attempt has made acts that this one has not seen. Raise `Superseded` unless `made` is harmless.

    A call that the log already has is harmless, since it carries the same idempotency key in all attempts.
    """
    entries = _entries(find, to.key, head)
    unseen = [(attempt, act) for attempt, act in entries[to.known :] if act.status == "made"]
    own = {act.id for attempt, act in unseen if attempt == to.attempt}
    calls = {act.id for act in made if act.what.startswith("call ")}
    if {act.id for _, act in unseen} <= own | calls:
        return False
    _check_logged(entries, made)
    return True


def _check_logged(entries: list[tuple[str, Act]], made: list[Act]) -> None:
    logged = {act.id for _, act in entries if act.status == "made"}
    if not all(act.what.startswith("call ") and act.id in logged for act in made):
        raise Superseded("another attempt at this work has acted meanwhile, so this one makes no further act")


def _entries(find: Find, key: str, head: _Head) -> list[tuple[str, Act]]:
    pages = (_head(find(f"{key}#{number}") or b"\x90") for number in range(head.pages))
    return [entry for page in (*pages, head) for entry in page.entries]
