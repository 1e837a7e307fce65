"""Finds the keys under which a request has acted before, whatever their names and values were (`key_names.py`).

Each new act under a lasting key leaves a `Trace` under digests that have no name of a key in them:

    the digest of                       shows
    its call                            a key that was renamed and has other values too, or is made in another way
    its call and its own arguments      a key that has kept its name and changed its values, or that was removed
    its value                           a renamed key, also if it is an older one, which has no claim

Traces lie in the archive's map, in generations of `KEPT_DAYS`, of which the latest two are kept. So a look-up reads two pages,
and a trace lasts at least as long as the record of an older key. This module does no I/O.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from ...base.ids import ACROSS_RUNS
from ..ports import KeyUse
from .checkpoint_records import Trace
from .effect_archive import KEPT_DAYS, EffectArchive
from .key_names import OF_AGENT
from .repeat_table import KEYLESS, key_text

NAMES_OF_TRACE_MAX = 16  # Beyond this many keys for one call or value, the oldest is forgotten.
_TRACES = b"\xf4"  # No generation of the archive, and no claim, begins with this byte.
_decode = msgspec.msgpack.Decoder(list[Trace]).decode


def _value_ids(use: KeyUse, values: Sequence[str]) -> list[str]:
    """An older key gets the spelling that `ctx.once` gives the same text. A key that is derived from it counts as that key."""
    if text := use.value.partition(f":{KEYLESS}")[0]:
        values = [text.removeprefix(ACROSS_RUNS) if text.startswith(ACROSS_RUNS) else key_text([text])]
    return [f"value {value}" for value in values]


def left_by(use: KeyUse, values: Sequence[str]) -> list[str]:
    """Return the ids of the traces that a new act leaves. `values` are spellings of its business key."""
    return [*dict.fromkeys(filter(None, (use.call, use.request, *_value_ids(use, values))))]


def sought_by(use: KeyUse, values: Sequence[str]) -> list[str]:
    """Return the ids of the traces that may hold a request.

    The author's own text often counts equal calls, and an effect without a key often accompanies one that has a key.
    """
    if use.asked.scope == OF_AGENT:
        return _value_ids(use, values)
    return left_by(use, values) if use.asked.name else [*filter(None, [use.request])]


class KeyTraces:
    def __init__(self, archive: EffectArchive) -> None:
        self._archive = archive

    def _prefix(self, age: int) -> bytes:
        return _TRACES + (self._archive.day // KEPT_DAYS - age).to_bytes(4, signed=True)

    def _key(self, project: str, id: str, age: int = 0) -> bytes:
        text = f"{project}\0{id}".encode(errors="surrogatepass")
        return self._prefix(age) + hashlib.sha256(text).digest()[:16]

    def find(self, project: str, id: str) -> list[Trace]:
        """Return the latest trace of each key."""
        stored = filter(None, (self._archive.map.get(self._key(project, id, age)) for age in (1, 0)))
        return [*{trace.name: trace for traces in stored for trace in _decode(traces)}.values()]

    def add(self, project: str, id: str, trace: Trace) -> None:
        stored = self._archive.map.get(key := self._key(project, id))
        others = [other for other in (_decode(stored) if stored else ()) if other.name != trace.name]
        self._archive.map.put(key, msgspec.msgpack.encode([*others, trace][-NAMES_OF_TRACE_MAX:]))
        self._archive.keep_counting()

    def expire(self) -> None:
        if not self._archive.day % KEPT_DAYS:
            self._archive.map.clear(self._prefix(2))
