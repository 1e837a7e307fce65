"""The memory of rules: sums, and by conversation the earlier calls and the values whose origin is known. Pure.

    recall    the sums as they would be with a call, and the parts of its conversation that its rules read
    Reserve   counts the call. It returns the sums of that moment, which differ if another call has come between
    Release   takes the amounts back, if the call has certainly done nothing
    Remember  changes the lists of a conversation

A call is counted before it starts, and stays counted unless it is released: also if it is in doubt, or if its process dies. The
repetition of a call that acts once, or that has only waited, has the same reservation and the same verdicts. Any other repetition
counts again, since the first attempt may have acted.

Sums are kept under digests, and leave with their period or their conversation. The lists have limits. A list that has lost items
says so (`is_cut`), so that a condition never takes a forgotten call for one that was not made.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from ...base.ids import RUN
from ...errors import BulkheadFull
from ...runtime.guard.conversations import HASH_CHARS, conversation_owner
from ...runtime.journal.records import Form, Record
from ...runtime.spending import DAY_S, period_end_s
from .origin import digest, is_in_text

FORM = Form()
CHANGE = 1
TYPED, KNOWN = "typed", "known"  # Lists. The others are `earlier.TOOL` and `denied.TOOL`.
SUMS_MAX = 1_000_000  # Of one period, at some 100 bytes each.
SUM_MAX = 9 * 10**18  # It fits 63 bits. A rule cannot be evaluated on a sum that has reached it.
RESERVATIONS_MAX = 100_000  # The repetition of an older call counts again.
ITEMS_MAX = 1_000  # Of a list of calls.
ITEMS_MAX_OF = {TYPED: 200, KNOWN: 10_000}
BYTES_MAX = 128 * 2**20  # Of all lists. Beyond it the conversations that were idle longest lose theirs.
ITEM_BYTES = 200  # The memory of an item beside its data.

Path = tuple[str, ...]
_COMPARED: dict[type, type] = {str: str, int: float, float: float}


class Sum(msgspec.Struct, frozen=True, array_like=True):
    key: str
    amount: int  # In millionths.
    period: str  # As `period_end_s` takes it.
    conversation: str = ""  # The one with which it ends, if it has no period.


class Lookup(msgspec.Struct, frozen=True, array_like=True):
    """The calls of a list that have one of these values, or all calls."""

    list: str
    values: tuple[tuple[Path, Any], ...] = ()


class Wanted(msgspec.Struct, frozen=True, array_like=True):
    """A value that must have been typed, or have one of these keys in `KNOWN`."""

    text: str
    keys: tuple[str, ...]


class Query(msgspec.Struct, frozen=True, array_like=True):
    conversation: str
    call: str
    reservation: str
    acts_once: bool
    sums: tuple[Sum, ...]
    lookups: tuple[Lookup, ...]
    wanted: tuple[Wanted, ...]
    only_admits: bool = (
        False  # Then it continues no attempt that was let in: unseen code may have acted since.
    )


class Found(msgspec.Struct, frozen=True, array_like=True):
    calls: list[msgspec.Raw]
    is_cut: bool


class Recalled(msgspec.Struct, frozen=True, array_like=True):
    totals: dict[str, int]
    found: list[Found]
    vouched: list[bool]
    verdicts: dict[str, bool]  # Of an earlier attempt that was let in, by the digests of rules.
    is_reserved: bool = False  # An earlier attempt has reserved, and was not let in.


class Reserve(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """`verdicts` are kept if the sums are the `totals` on which they rest."""

    reservation: str
    attempt: str
    acts_once: bool
    sums: tuple[Sum, ...]
    totals: dict[str, int]
    verdicts: dict[str, bool]
    only_admits: bool = False


class Release(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    reservation: str
    attempt: str


class Wait(msgspec.Struct, frozen=True, array_like=True, tag="w"):
    """The attempt has ended in a wait, so the next one continues it."""

    reservation: str
    attempt: str


class Remember(msgspec.Struct, frozen=True, array_like=True, tag="m"):
    """Items by list and key. None removes one."""

    conversation: str
    person: str  # A `pseudonym`.
    items: tuple[tuple[str, str, bytes | None], ...]


Change = Reserve | Release | Wait | Remember


class Reservation(msgspec.Struct, array_like=True):
    attempt: str
    sums: dict[str, tuple[int, int, int]] = {}  # By key: the end of the period, the amount, the sum with it.
    verdicts: dict[str, bool] | None = None  # None until the call is let in.
    is_repeated: bool = False  # An earlier attempt was let in, and may have acted.
    waits: bool = False


class Item(msgspec.Struct, array_like=True):
    person: str
    data: bytes


class Index:
    """The keys of a list's calls by their value at one path, so that a lookup reads only those that may match."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._keys: dict[type, dict[Any, dict[str, None]]] = {}  # By the type and the value.

    def _place(self, item: Item) -> tuple[type, Any]:
        value = msgspec.msgpack.decode(item.data)
        for name in self._path:
            value = value.get(name) if isinstance(value, dict) else None
        return (kind, value) if (kind := _COMPARED.get(type(value))) and value == value else (object, None)

    def add(self, key: str, item: Item) -> None:
        kind, value = self._place(item)
        self._keys.setdefault(kind, {}).setdefault(value, {})[key] = None

    def remove(self, key: str, item: Item) -> None:
        kind, value = self._place(item)
        del self._keys[kind][value][key]
        if not self._keys[kind][value]:
            del self._keys[kind][value]

    def groups(self, wanted: Any) -> Iterator[dict[str, None]]:
        """Also those with another type or no value: on them a condition fails, and must not just be false."""
        for kind, by_value in self._keys.items():
            if kind is not _COMPARED[type(wanted)]:
                yield from by_value.values()
            elif wanted in by_value:
                yield by_value[wanted]


class Conversation(msgspec.Struct, array_like=True, dict=True):
    at_s: float
    lists: dict[str, dict[str, Item]] = {}  # Each with its oldest item first.
    cut: set[str] = set()
    sums: set[str] = set()  # The keys of those that end with it.

    def indexes(self, name: str) -> dict[Path, Index]:
        """Those of a list. They are made by their first use, and are not stored."""
        found: dict[Path, Index] = self.__dict__.setdefault(name, {})
        return found

    def matching(self, lookup: Lookup, but: str) -> list[msgspec.Raw]:
        items, indexes = self.lists.get(lookup.list, {}), self.indexes(lookup.list)
        groups: list[dict[str, None]] = []
        for path, value in lookup.values:
            if path not in indexes:
                indexes[path] = Index(path)
                for key, item in items.items():
                    indexes[path].add(key, item)
            groups += indexes[path].groups(value)
        keys: Iterable[str] = groups[0] if len(groups) == 1 else items
        if lookup.values and len(groups) != 1:
            wanted = {key for group in groups for key in group}
            keys = [key for key in items if key in wanted] if wanted else []
        return [msgspec.Raw(items[key].data) for key in keys if key != but]


encode = msgspec.msgpack.Encoder().encode
_record = msgspec.msgpack.Decoder(tuple[float, Change])
_snapshot = msgspec.msgpack.Decoder(
    tuple[dict[int, dict[str, int]], dict[str, Reservation], dict[str, Conversation]]
)


class RuleMemory:
    """A `JournaledState`. Its owner calls `check`, journals a change with its time, and calls `change`."""

    def __init__(self) -> None:
        self._sums: dict[int, dict[str, int]] = {}  # By the end of their period; 0: never.
        self._reservations: dict[str, Reservation] = {}
        self._conversations: dict[str, Conversation] = {}
        self._filled: dict[str, None] = {}  # The conversations with items, the longest idle first.
        self.size_bytes = 0

    def recall(self, query: Query, now: float) -> Recalled:
        earlier = self._continued(query, "") or Reservation("")
        totals = {
            one.key: earlier.sums[one.key][2] if one.key in earlier.sums else self._with(one, now)
            for one in query.sums
        }
        known = self._conversations.get(query.conversation) or Conversation(now)
        found = [Found(known.matching(one, query.call), one.list in known.cut) for one in query.lookups]
        keys, typed = known.lists.get(KNOWN, {}), known.lists.get(TYPED, {}).values()
        vouched = [
            any(key in keys for key in one.keys) or any(_has(its.data, one.text) for its in reversed(typed))
            for one in query.wanted
        ]
        return Recalled(
            totals, found, vouched, earlier.verdicts or {}, bool(earlier.sums) and earlier.verdicts is None
        )

    def _with(self, one: Sum, now: float) -> int:
        before = self._sums.get(period_end_s(one.period, now), {}).get(one.key, 0)
        return min(before + one.amount, SUM_MAX)

    def _continued(self, call: Query | Reserve, attempt: str) -> Reservation | None:
        if (found := self._reservations.get(call.reservation)) is None:
            return None
        is_next = call.acts_once or (found.waits and not call.only_admits)
        return found if is_next or found.verdicts is None or found.attempt == attempt else None

    def check(self, change: Change, now: float) -> None:
        """Raises `BulkheadFull` for a sum that has no room."""
        for one in change.sums if isinstance(change, Reserve) else ():
            sums = self._sums.get(period_end_s(one.period, now), {})
            if len(sums) >= SUMS_MAX and one.key not in sums:
                raise BulkheadFull(
                    f"rules have {SUMS_MAX:,} sums in this period, the limit",
                    hint="give `total` a shorter `per`",
                )

    def change(self, change: Change, now: float) -> dict[str, int]:
        """Returns the sums of a `Reserve`."""
        for ends_s in [one for one in self._sums if 0 < one < now - DAY_S]:  # A clock may be set back.
            del self._sums[ends_s]
        if isinstance(change, Reserve):
            return self._reserve(change, now)
        if isinstance(change, Remember):
            self._remember(change, now)
        elif (found := self._reservations.get(change.reservation)) is not None:
            is_own = found.attempt == change.attempt
            if isinstance(change, Wait):
                found.waits |= is_own
            elif not found.is_repeated and (is_own or found.verdicts is None):
                self._release(self._reservations.pop(change.reservation))
        return {}

    def _reserve(self, change: Reserve, now: float) -> dict[str, int]:
        found = self._continued(change, change.attempt) or Reservation("")
        found.is_repeated |= found.verdicts is not None and found.attempt != change.attempt
        found.attempt, found.waits = change.attempt, False
        for one in change.sums:
            if one.key not in found.sums:
                ends_s, total = period_end_s(one.period, now), self._with(one, now)
                self._sums.setdefault(ends_s, {})[one.key] = total
                found.sums[one.key] = ends_s, one.amount, total
            if one.conversation:
                known = self._conversations.setdefault(one.conversation, Conversation(now))
                known.at_s = now
                known.sums.add(one.key)
        totals = {one.key: found.sums[one.key][2] for one in change.sums}
        if totals == change.totals:
            found.verdicts = change.verdicts
        self._reservations.pop(change.reservation, None)
        self._reservations[change.reservation] = found
        if len(self._reservations) > RESERVATIONS_MAX:  # A tenth at once: a map finds its first key slowly.
            self._reservations = dict([*self._reservations.items()][RESERVATIONS_MAX // 10 + 1 :])
        return totals

    def _release(self, reservation: Reservation) -> None:
        for key, (ends_s, amount, _) in reservation.sums.items():
            sums = self._sums.get(ends_s, {})
            if (left := sums.pop(key, 0) - amount) > 0:
                sums[key] = left

    def _remember(self, change: Remember, now: float) -> None:
        if change.conversation not in self._conversations and all(one[2] is None for one in change.items):
            return
        known = self._conversations.setdefault(change.conversation, Conversation(now))
        known.at_s = now
        for name, key, data in change.items:
            items = known.lists.setdefault(name, {})
            self._drop(known, name, [key])
            if data is not None:
                items[key] = Item(change.person, data)
                self.size_bytes += ITEM_BYTES + len(data)
                for index in known.indexes(name).values():
                    index.add(key, items[key])
            if len(items) > ITEMS_MAX_OF.get(name, ITEMS_MAX):
                self._drop(known, name, [next(iter(items))])
                known.cut.add(name)
        self._filled.pop(change.conversation, None)
        self._filled[change.conversation] = None
        while self.size_bytes > BYTES_MAX:
            idle = self._conversations[name := next(iter(self._filled))]
            idle.cut.update(one for one, items in idle.lists.items() if items)
            self._empty(name)

    def _drop(self, known: Conversation, name: str, keys: Iterable[str]) -> None:
        for key in keys:
            if (item := known.lists[name].pop(key, None)) is not None:
                self.size_bytes -= ITEM_BYTES + len(item.data)
                for index in known.indexes(name).values():
                    index.remove(key, item)

    def _empty(self, conversation: str) -> None:
        known = self._conversations[conversation]
        for name, items in known.lists.items():
            self._drop(known, name, [*items])
        self._conversations[conversation] = Conversation(known.at_s, cut=known.cut, sums=known.sums)
        self._filled.pop(conversation, None)

    # Removals are not journaled: their caller compacts the journal, so that the data leaves the disk.

    def forget(self, is_over: Callable[[str, float], bool]) -> int:
        """Remove conversations with their sums, by their names and the times of their last use. Returns their number."""
        over = [name for name, one in self._conversations.items() if is_over(name, one.at_s)]
        for name in over:
            self._empty(name)
            for key in self._conversations.pop(name).sums:
                self._sums.get(0, {}).pop(key, None)
        return len(over)

    def erase(self, person: str, tenant: str | None) -> int:
        """Remove the items of a pseudonym, and return their number. Sums stay, or an erasure would renew them."""
        count, emptied = 0, set[str]()
        for name, known in self._conversations.items():
            if tenant is None or parts_of(name).tenant == tenant:
                before = count
                for listed, items in known.lists.items():
                    self._drop(
                        known, listed, keys := [key for key, one in items.items() if one.person == person]
                    )
                    count += len(keys)
                if count > before and not known.sums and not any(known.lists.values()):
                    emptied.add(name)
        self.forget(lambda name, _: name in emptied)
        return count

    def apply(self, record: Record) -> None:
        now, change = _record.decode(record.payload)
        self.change(change, now)

    def snapshot(self) -> bytes:
        return encode((self._sums, self._reservations, self._conversations))

    def restore(self, snapshot: bytes) -> None:
        self._sums, self._reservations, self._conversations = _snapshot.decode(snapshot)
        for name, known in sorted(self._conversations.items(), key=lambda one: one[1].at_s):
            items = [item for one in known.lists.values() for item in one.values()]
            self.size_bytes += sum(ITEM_BYTES + len(one.data) for one in items)
            self._filled |= {name: None} if items else {}


def _has(prompt: bytes, value: str) -> bool:
    return value.encode() in prompt and is_in_text(value, msgspec.msgpack.decode(prompt))


class LocalMemory:
    """The memory of a test or a rehearsal, which ends with it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.state, self._clock = RuleMemory(), clock

    async def recall(self, query: Query, /) -> Recalled:
        return self.state.recall(query, self._clock())

    async def change_memory(self, tenant: str, changes: Sequence[Change]) -> dict[str, int]:
        now = self._clock()
        for change in changes:
            self.state.check(change, now)
        return {key: total for change in changes for key, total in self.state.change(change, now).items()}


class Parts(NamedTuple):
    """Those of a conversation's name."""

    tenant: str
    run: str
    mark: str  # The hash in the key of a chat's agent.
    digest: str  # Of the session, which may name a person.


def parts_of(conversation: str) -> Parts:
    return Parts(*conversation.split(" "))


def conversation_name(tenant: str, session: str) -> str:
    run = session.partition("/")[0]
    mark = session.rpartition("+")[2][:HASH_CHARS] if conversation_owner(session) else ""
    return f"{tenant} {run if RUN.match(run) else ''} {mark} {digest(session)}"
