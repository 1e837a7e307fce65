"""Stores what a piece of work has done without recording steps, so that a further attempt does not do it again (semantics W30).

The log of a piece of work is a list of `Act` entries, which `turns/acts.py` writes. It lies among the effect
records of the work's agent, and so follows upgrades, erasure and retention as they do:

    aip.acts:CAPABILITY:WORK      the `_Head`, with the newest entries
    aip.acts:CAPABILITY:WORK#N    the entries of the full page N

An attempt reads the log once, at its start. A call of an earlier attempt may still be on its way then, and add an entry later.
So the log refuses a new act of any attempt that has not seen all acts of the others. If the earlier attempts have ended, the
new one takes the log over by reading it. The log then refuses their late calls instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from ..ports import Act, Attempted
from ..transcripts.step_log import StepsErased
from ..transcripts.transcript import Superseded, TooManySteps

PREFIX = "aip.acts:"
PAGE_BYTES = 2_048  # Each addition journals the newest page again, so pages are small.
# The size beyond which a log takes no more entries, so that it fits in one answer. An act takes about 150 bytes.
LOG_BYTES_MAX = 10 * 2**20


class _Head(msgspec.Struct, array_like=True, omit_defaults=True):
    entries: list[tuple[str, Act]] = []  # Each entry is paired with the attempt that has added it.
    pages: int = 0
    count: int = 0
    size_bytes: int = 0
    writer: str = ""  # The attempt that has added the latest act.
    owner: str = ""  # As in `EffectRequest`.
    is_erased: bool = False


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
    head = _kept_head(find, key)
    if head.size_bytes > LOG_BYTES_MAX:
        raise TooManySteps(
            f"cannot start again: an earlier attempt has done more than the {LOG_BYTES_MAX >> 20} MiB of its records hold"
        )
    return [act for _, act in _entries(find, key, head)]


def added(find: Find, to: Attempted, acts: list[Act], reader: str = "") -> list[tuple[str, bytes]]:
    """Return the ledger's keys and values that add `acts` to a log, which `reader` may have taken over. Raises `Superseded`."""
    head = _kept_head(find, to.key)
    if head.size_bytes > LOG_BYTES_MAX or not (head.count or any(map(_begins_log, acts))):
        return []
    if made := [act for act in acts if act.status == "made"]:
        if reader not in ("", to.attempt):
            _check_logged(_entries(find, to.key, head), made)
            return []
        if head.writer != to.attempt and head.count != to.known and _is_behind(find, to, head, made):
            return []
        head.writer = to.attempt
    head.owner = head.owner or to.owner
    head.entries += [(to.attempt, act) for act in acts]
    head.count, head.size_bytes = head.count + len(acts), head.size_bytes + len(_encode([to.attempt, *acts]))
    if len(value := _encode(head)) <= PAGE_BYTES:
        return [(to.key, value)]
    page = f"{to.key}#{head.pages}", value
    return [page, (to.key, _encode(msgspec.structs.replace(head, entries=[], pages=head.pages + 1)))]


def erased(stored: bytes, owner: str | None) -> bytes:
    """Return a head or a page without its entries if it is that of `owner`, or in any case if that is None."""
    try:
        head = _head(stored)
    except msgspec.ValidationError:  # Marks and counters have keys with `PREFIX` too (`turns/repeats.py`).
        return stored
    is_meant = head.count if owner is None else head.owner == owner
    return _encode(_Head(is_erased=True)) if is_meant else stored


def _kept_head(find: Find, key: str) -> _Head:
    if (head := _head(find(key) or b"\x90")).is_erased:
        raise StepsErased("this work may have acted, and its records were erased with a person's data")
    return head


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


Place = tuple[int, int]


class EarlierActs:
    """The acts of the earlier attempts at a piece of work, and those among them that an attempt still owes.

    An act is *owed* until the attempt asks for it, or for something that an earlier attempt has asked for after it. So code may
    skip what it knows to be done, if it then comes to the same wait. The acts of concurrent asyncio tasks have no order. Such an
    act is never taken for skipped by a new act of its own kind, which might be the same act with other arguments.

    A spawn is owed only to another spawn of its type, since code often keeps the new agent's address, and then skips the spawn.
    """

    def __init__(self, entries: Sequence[Act], is_durable: bool) -> None:
        """`is_durable` says that the capability has become durable since it began."""
        self.made: dict[str, Act] = {}
        self.results: dict[str, bytes] = {}
        self.failures: dict[str, bytes] = {}
        self.open_calls: dict[str, bytes] = {}  # Each is an encoded `OpenCall`.
        self.has_succeeded, self.answer = False, b""
        self.unlogged: Act | None = None  # It stands for unknown acts, in whose place any new one might be.
        self.unwound: set[str] = (
            set()
        )  # The ids of what has waited, and has been followed by the acts of handlers.
        self._places: dict[str, Place] = {}
        # The latest places that this attempt has come to: in any asyncio task, and in the capability's own.
        self._passed = self._passed_in_order = (0, 0)
        undone = {(act.id, act.token) for act in entries if act.status == "undone"}
        for act in entries:
            if act.status != "made" or (act.id, act.token) not in undone:
                self._apply(act)
        for act in entries:
            if act.status == "waits":
                self._place_wait(act)
        adopted = {act.id for act in entries if act.status == "adopted"}
        # Durable work identifies its messages by their keys alone.
        ignored = ("send ", "tell ", "spawn ") if is_durable else ()
        self._unreached = {
            id: act for id, act in self.made.items() if id not in adopted and not act.what.startswith(ignored)
        }

    def _apply(self, act: Act) -> None:
        match act.status:
            case "made":
                self.made.setdefault(act.id, act)
                self._places.setdefault(act.id, act.place)
                if act.what.startswith("tell "):  # A tell is delivered at most once.
                    self.results[act.id] = b""
            case "result":
                self.results[act.id] = act.data
                self.failures.pop(act.id, None)
            case "undone" if act.id not in self.made:
                self.results.pop(act.id, None)
            case "failed" if act.data:
                self.failures[act.id] = act.data
            case "failed":
                self.failures.pop(act.id, None)
            case "waits" if act.data:
                self.open_calls[act.id] = act.data
            case "succeeded":
                self.has_succeeded, self.answer = True, act.data
                self.open_calls.clear()

    def _place_wait(self, wait: Act) -> None:
        """Let an attempt go on from what has waited, and pass the acts in the handlers of that wait.

        Such a handler may have undone an earlier act, as a refund does. The work may then not go on, so the wait gets no place.
        """
        place = (wait.place[0], wait.until) if wait.until else wait.place
        places = [act.place for act in self.made.values()] if wait.until else []
        if any(wait.place < other < place for other in places) and min(places) < wait.place:
            self.unwound.add(wait.id)
        elif place > self._places.get(wait.id, (0, 0)):
            self._places[wait.id] = place

    def has_answered(self, id: str) -> bool:
        """Return whether a later act may be the code's answer to an error of `id`."""
        return id in self.failures or id in self.unwound

    def reach(self, asked: Act) -> bool:
        """Note that the attempt asks for this, and return whether it is an act that the attempt has not asked for yet."""
        place = self._places.get(asked.id, (0, 0))
        self._passed = max(self._passed, place)
        if not asked.is_concurrent:
            self._passed_in_order = max(self._passed_in_order, place)
        return self._unreached.pop(asked.id, None) is not None

    def owed(self, asked: Act | None = None) -> Act | None:
        """Return an act of an earlier attempt in whose place `asked`, or else the end of the capability, might be."""
        if asked is not None and self.unlogged:
            return self.unlogged
        if asked is not None and asked.id in self._places and not self.has_answered(asked.id):
            return None
        for act in self._unreached.values():
            is_alike = asked is not None and act.what == asked.what
            if act.what.startswith("spawn ") and not is_alike:
                continue
            if act.place > self._passed or (
                is_alike and (act.is_concurrent or act.place > self._passed_in_order)
            ):
                return act
        return None
