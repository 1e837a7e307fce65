"""The state that rules in rules.yaml need across calls. No I/O.

It holds running totals ("sums") such as the amount refunded today. For each conversation it holds lists of earlier calls, of
the person's prompts, and of values from trusted sources.

    operation   effect
    recall      returns the sums as they would be after a proposed call, and the list items that its rules need
    Reserve     adds the call to the sums and returns the new sums; other calls may have changed them since `recall`
    Release     subtracts the call's amounts again, if the call has certainly done nothing
    Remember    adds or removes items in a conversation's lists

A call is added to the sums before it starts. It stays counted until a `Release`, even if its outcome is unknown or its process
dies.

A retry normally counts again, since the first attempt may have acted. In two cases, the retry reuses the first attempt's
amounts and rule results instead. Either the call takes effect at most once, or the first attempt stopped to wait before acting.

Each sum is stored under a digest, and is deleted when its period or conversation ends. An edited rule goes on from the sums
of the rule that it replaces (`rule_series.py`). The lists have size limits. A list is flagged (`is_cut`) once it has dropped
items. So a rule's condition never mistakes a dropped call for a call that never happened.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from ...base.ids import RUN
from ...errors import BulkheadFull
from ...runtime.guard.conversations import HASH_CHARS, conversation_owner
from ...runtime.journal.records import Form, Lift, Record
from ...runtime.spending import DAY_S, period_end_s
from .origin import digest, is_in_text
from .rule_series import PERIODS, Counted, Series, added_up, replaced_by, resumes


def _with_series(snapshot: bytes) -> bytes:
    return msgspec.msgpack.encode([*msgspec.msgpack.decode(snapshot, type=list[msgspec.Raw]), {}])


FORM = Form((Lift(state=_with_series),))  # Version 2 adds the `Series` of the sums.
CHANGE = 1
# The names of two lists that each conversation has: the person's prompts, and the values from trusted tool results. The lists
# of a conversation's calls are named `earlier.TOOL` and `denied.TOOL`.
TYPED, KNOWN = "typed", "known"
SUMS_MAX = 1_000_000  # The maximum number of rules' running totals per period, at about 100 bytes each.
# A rule's running total is capped at this value, to fit 63 bits. A rule on a capped total cannot be evaluated.
SUM_MAX = 9 * 10**18
# The number of recent calls whose counted amounts are remembered. A retry of an older call is counted twice.
RESERVATIONS_MAX = 100_000
ITEMS_MAX = 1_000  # The maximum number of calls kept in one list.
ITEMS_MAX_OF = {TYPED: 200, KNOWN: 10_000}
# The size limit of all lists. Beyond it, the least recently used conversations lose their lists.
BYTES_MAX = 128 * 2**20
ITEM_BYTES = 200  # The memory overhead of an item, in addition to its data.

Path = tuple[str, ...]
_COMPARED: dict[type, type] = {str: str, int: float, float: float}


class Sum(msgspec.Struct, frozen=True, array_like=True):
    key: str
    amount: int  # The amount to add, in millionths.
    period: str  # The period's name, as passed to `period_end_s`.
    # If set, the running total has no period. It belongs to this conversation, and is deleted when the conversation ends.
    conversation: str = ""
    series: Series | None = None
    carried: int = 0  # The least value of the total: that of the rules which its rule has replaced.
    resumes: bool = False  # Whether its rule returns after another one has taken its place.


class Lookup(msgspec.Struct, frozen=True, array_like=True):
    """A query for a conversation's earlier calls in the list named `list`.

    A call matches if it has any of the (path, value) pairs in `values`. If `values` is empty, all calls match.
    """

    list: str
    values: tuple[tuple[Path, Any], ...] = ()


class Wanted(msgspec.Struct, frozen=True, array_like=True):
    """A value in a call's arguments that needs a trusted origin.

    `text` is the value, and `keys` holds its digests. The value is trusted if the person typed it. It is also trusted if one of
    the digests was recorded from a trusted tool result.
    """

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
        # True if the platform only authorises the call, and the tool runs elsewhere. The tool may then act without the
        # platform's knowledge. So a retry is added to the running totals again, even if the earlier attempt stopped to wait.
        False
    )
    in_force: frozenset[Series] = frozenset()  # The series of all rules that bind the call's work.
    groups: dict[str, dict[str, str]] = {}  # The values that each total is grouped by, by its key.


class Found(msgspec.Struct, frozen=True, array_like=True):
    calls: list[msgspec.Raw]
    is_cut: bool


class Recalled(msgspec.Struct, frozen=True, array_like=True):
    totals: dict[str, int]
    found: list[Found]
    vouched: list[bool]
    # If an earlier attempt of this call was allowed, this maps each rule's digest to the rule's result in that attempt.
    verdicts: dict[str, bool]
    is_reserved: bool = False  # Whether an earlier attempt made a reservation but was not admitted.
    sums: tuple[Sum, ...] = ()  # The query's sums, with the amounts that they take over from replaced rules.


class Reserve(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """A change that adds a call's amounts to the rules' running totals.

    `totals` holds the totals that the caller expects after this change. `verdicts` holds the rule results that the caller
    computed from those totals. If the actual totals differ, the amounts are still added, but `verdicts` is not stored.
    """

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
    """Records that an attempt of a call stopped to wait, so that its retry is not added to the running totals again."""

    reservation: str
    attempt: str


class Remember(msgspec.Struct, frozen=True, array_like=True, tag="m"):
    """A change to a conversation's lists. Each item is (list, key, data), and data of None removes the key."""

    conversation: str
    person: str  # The person's name as a `pseudonym`.
    items: tuple[tuple[str, str, bytes | None], ...]


Change = Reserve | Release | Wait | Remember


class Reservation(msgspec.Struct, array_like=True):
    attempt: str
    # Maps each running total's key to (the end of its period, the amount added, the total after adding).
    sums: dict[str, tuple[int, int, int]] = {}
    verdicts: dict[str, bool] | None = None  # This is None until the call is admitted.
    is_repeated: bool = False  # Whether an earlier attempt was admitted, and so may have acted.
    waits: bool = False


class Item(msgspec.Struct, array_like=True):
    person: str
    data: bytes


class Index:
    """Indexes a conversation's earlier calls by the value of one field, so that a lookup reads only the calls that may match."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # `_keys[type][value]` holds the ids of the calls whose indexed field has that type and value.
        self._keys: dict[type, dict[Any, dict[str, None]]] = {}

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
        """Yield sets of call ids: the calls in which the indexed field equals `wanted`, has another type, or is missing.

        A rule's condition must raise an error on a missing or mistyped field, rather than be false. So the condition has to see
        those calls too.
        """
        for kind, by_value in self._keys.items():
            if kind is not _COMPARED[type(wanted)]:
                yield from by_value.values()
            elif wanted in by_value:
                yield by_value[wanted]


class Conversation(msgspec.Struct, array_like=True, dict=True):
    at_s: float
    lists: dict[str, dict[str, Item]] = {}  # The items by list name and then by key, oldest first.
    cut: set[str] = set()
    sums: set[str] = set()  # The keys of the running totals that are deleted with this conversation.

    def indexes(self, name: str) -> dict[Path, Index]:
        """Return the indexes of the list `name`, by path. They are built on first use and never stored."""
        by_path: dict[Path, Index] = self.__dict__.setdefault(name, {})
        return by_path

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
    tuple[dict[int, dict[str, int]], dict[str, Reservation], dict[str, Conversation], dict[Series, Counted]]
)


class RuleMemory:
    """The rules' running totals, and each conversation's earlier calls and trusted values.

    To make a change, call `check`, write the change to the journal, and then call `change`.
    """

    def __init__(self) -> None:
        # `_sums[end][key]` is a rule's running total, where `end` is the time at which its period ends, or 0 for never.
        self._sums: dict[int, dict[str, int]] = {}
        self.series: dict[Series, Counted] = {}
        self._reservations: dict[str, Reservation] = {}
        self._conversations: dict[str, Conversation] = {}
        self._filled: dict[str, None] = {}  # The conversations that have items, least recently used first.
        self.size_bytes = 0

    def recall(self, query: Query, now: float) -> Recalled:
        earlier = self._continued(query, "") or Reservation("")
        sums = tuple(self._carrying(addend, query, now) for addend in query.sums)
        totals = {
            addend.key: earlier.sums[addend.key][2] if addend.key in earlier.sums else self._with(addend, now)
            for addend in sums
        }
        conversation = self._conversations.get(query.conversation) or Conversation(now)
        matches = [
            Found(conversation.matching(lookup, query.call), lookup.list in conversation.cut)
            for lookup in query.lookups
        ]
        keys, typed = conversation.lists.get(KNOWN, {}), conversation.lists.get(TYPED, {}).values()
        vouched = [
            any(key in keys for key in value.keys)
            or any(_has(prompt.data, value.text) for prompt in reversed(typed))
            for value in query.wanted
        ]
        is_reserved = bool(earlier.sums) and earlier.verdicts is None
        return Recalled(totals, matches, vouched, earlier.verdicts or {}, is_reserved, sums)

    def _carrying(self, addend: Sum, query: Query, now: float) -> Sum:
        """Return a sum with the totals of the rules that its rule has replaced."""
        if (own := addend.series) is None or not query.in_force:
            return addend
        formers, group = replaced_by(own, query.in_force, self.series, now), query.groups[addend.key]
        totals = {
            former: max(self.total(self.series[former].ends_s, key) for key in former.keys_for(own, group))
            for former in formers
        }
        is_back = own in self.series and any(resumes(own, former, self.series) for former in formers)
        return msgspec.structs.replace(addend, carried=added_up(totals), resumes=is_back)

    def name_sums(self, declared: Iterable[Series], now: float) -> None:
        """Take the sums of version 1, which have no series, for those of the `declared` rules. A snapshot must follow."""
        for series in () if self.series else declared:
            if self._sums.get(ends_s := period_end_s(PERIODS[series.per], now)):
                self.series[series] = Counted(0.0, now, ends_s)

    def _with(self, addend: Sum, now: float) -> int:
        before = self._sums.get(period_end_s(addend.period, now), {}).get(addend.key, 0)
        return min(max(before, addend.carried) + addend.amount, SUM_MAX)

    def _continued(self, call: Query | Reserve, attempt: str) -> Reservation | None:
        if (reservation := self._reservations.get(call.reservation)) is None:
            return None
        is_next = call.acts_once or (reservation.waits and not call.only_admits)
        return (
            reservation if is_next or reservation.verdicts is None or reservation.attempt == attempt else None
        )

    def check(self, change: Change, now: float) -> None:
        """Raise `BulkheadFull` if the change would exceed the limit on the number of running totals in a period."""
        for addend in change.sums if isinstance(change, Reserve) else ():
            sums = self._sums.get(period_end_s(addend.period, now), {})
            if len(sums) >= SUMS_MAX and addend.key not in sums:
                raise BulkheadFull(
                    f"limit of {SUMS_MAX:,} running totals of rules reached in this period",
                    hint="set a shorter period (`per`) for the rule's `total`",
                )

    def change(self, change: Change, now: float) -> dict[str, int]:
        """Apply a change. Returns the new totals for a `Reserve`, and an empty dict otherwise."""
        # Delete a period's sums only a day after it ends, in case the clock is set back.
        for ends_s in [end_s for end_s in self._sums if 0 < end_s < now - DAY_S]:
            del self._sums[ends_s]
        if isinstance(change, Reserve):
            return self._reserve(change, now)
        if isinstance(change, Remember):
            self._remember(change, now)
        elif (reservation := self._reservations.get(change.reservation)) is not None:
            is_own = reservation.attempt == change.attempt
            if isinstance(change, Wait):
                reservation.waits |= is_own
            elif not reservation.is_repeated and (is_own or reservation.verdicts is None):
                self._release(self._reservations.pop(change.reservation))
        return {}

    def _reserve(self, change: Reserve, now: float) -> dict[str, int]:
        reservation = self._continued(change, change.attempt) or Reservation("")
        reservation.is_repeated |= reservation.verdicts is not None and reservation.attempt != change.attempt
        reservation.attempt, reservation.waits = change.attempt, False
        for addend in change.sums:
            if addend.key not in reservation.sums:
                ends_s, total = period_end_s(addend.period, now), self._with(addend, now)
                self._sums.setdefault(ends_s, {})[addend.key] = total
                if addend.series is not None:
                    first_s = now if addend.resumes else self.series.get(addend.series, (now,))[0]
                    self.series[addend.series] = Counted(first_s, now, ends_s)
                    if addend.series.groups:
                        whole = addend.series.whole_key
                        self.raise_to(ends_s, whole, self.total(ends_s, whole) + addend.amount)
                        reservation.sums[whole] = ends_s, addend.amount, 0
                reservation.sums[addend.key] = ends_s, addend.amount, total
            if addend.conversation:
                conversation = self._conversations.setdefault(addend.conversation, Conversation(now))
                conversation.at_s = now
                conversation.sums.add(addend.key)
        totals = {addend.key: reservation.sums[addend.key][2] for addend in change.sums}
        if totals == change.totals:
            reservation.verdicts = change.verdicts
        self._reservations.pop(change.reservation, None)
        self._reservations[change.reservation] = reservation
        # Evict the oldest tenth at once, since evicting entries one at a time is slow.
        if len(self._reservations) > RESERVATIONS_MAX:
            self._reservations = dict([*self._reservations.items()][RESERVATIONS_MAX // 10 + 1 :])
        return totals

    def _release(self, reservation: Reservation) -> None:
        for key, (ends_s, amount, _) in reservation.sums.items():
            sums = self._sums.get(ends_s, {})
            if (left := sums.pop(key, 0) - amount) > 0:
                sums[key] = left

    def _remember(self, change: Remember, now: float) -> None:
        if change.conversation not in self._conversations and all(item[2] is None for item in change.items):
            return
        conversation = self._conversations.setdefault(change.conversation, Conversation(now))
        conversation.at_s = now
        for name, key, data in change.items:
            items = conversation.lists.setdefault(name, {})
            self._drop(conversation, name, [key])
            if data is not None:
                items[key] = Item(change.person, data)
                self.size_bytes += ITEM_BYTES + len(data)
                for index in conversation.indexes(name).values():
                    index.add(key, items[key])
            if len(items) > ITEMS_MAX_OF.get(name, ITEMS_MAX):
                self._drop(conversation, name, [next(iter(items))])
                conversation.cut.add(name)
        self._filled.pop(change.conversation, None)
        self._filled[change.conversation] = None
        while self.size_bytes > BYTES_MAX:
            idle = self._conversations[name := next(iter(self._filled))]
            idle.cut.update(listed for listed, items in idle.lists.items() if items)
            self._empty(name)

    def _drop(self, known: Conversation, name: str, keys: Iterable[str]) -> None:
        for key in keys:
            if (item := known.lists[name].pop(key, None)) is not None:
                self.size_bytes -= ITEM_BYTES + len(item.data)
                for index in known.indexes(name).values():
                    index.remove(key, item)

    def _empty(self, conversation: str) -> None:
        emptied = self._conversations[conversation]
        for name, items in emptied.lists.items():
            self._drop(emptied, name, [*items])
        self._conversations[conversation] = Conversation(emptied.at_s, cut=emptied.cut, sums=emptied.sums)
        self._filled.pop(conversation, None)

    def sums_of(self, change: Change, now: float) -> dict[tuple[int, str], int]:
        """Return the present totals that a change may alter, by the end of their period and their key."""
        places: Iterable[tuple[int, str]] = ()
        if isinstance(change, Reserve):
            places = ((period_end_s(addend.period, now), addend.key) for addend in change.sums)
        elif isinstance(change, Release) and (reservation := self._reservations.get(change.reservation)):
            places = ((ends_s, key) for key, (ends_s, _, _) in reservation.sums.items())
        return {place: self.total(*place) for place in places}

    def total(self, ends_s: int, key: str) -> int:
        return self._sums.get(ends_s, {}).get(key, 0)

    def raise_to(self, ends_s: int, key: str, total: int) -> None:
        """Raise a running total to at least `total`. The change is not journaled, so a snapshot must follow."""
        self._sums.setdefault(ends_s, {})[key] = min(max(self.total(ends_s, key), total), SUM_MAX)

    # `forget` and `erase` write no journal record. Their caller compacts the journal instead, which also removes the deleted
    # data from disk.

    def forget(self, is_over: Callable[[str, float], bool]) -> int:
        """Delete each conversation for which `is_over(name, last_used_s)` is true, with its running totals. Returns how many."""
        over = [
            name for name, conversation in self._conversations.items() if is_over(name, conversation.at_s)
        ]
        for name in over:
            self._empty(name)
            for key in self._conversations.pop(name).sums:
                self._sums.get(0, {}).pop(key, None)
        return len(over)

    def erase(self, person: str, tenant: str | None) -> int:
        """Delete the stored calls and values of the person with the pseudonym `person`, and return their number.

        Running totals are kept, so that an erasure cannot reset a limit.
        """
        count, emptied = 0, set[str]()
        for name, conversation in self._conversations.items():
            if tenant is None or parts_of(name).tenant == tenant:
                before = count
                for listed, items in conversation.lists.items():
                    self._drop(
                        conversation,
                        listed,
                        keys := [key for key, item in items.items() if item.person == person],
                    )
                    count += len(keys)
                if count > before and not conversation.sums and not any(conversation.lists.values()):
                    emptied.add(name)
        self.forget(lambda name, _: name in emptied)
        return count

    def apply(self, record: Record) -> None:
        now, change = _record.decode(record.payload)
        self.change(change, now)

    def snapshot(self) -> bytes:
        return encode((self._sums, self._reservations, self._conversations, self.series))

    def restore(self, snapshot: bytes) -> None:
        self._sums, self._reservations, self._conversations, self.series = _snapshot.decode(snapshot)
        for name, conversation in sorted(self._conversations.items(), key=lambda pair: pair[1].at_s):
            items = [item for by_key in conversation.lists.values() for item in by_key.values()]
            self.size_bytes += sum(ITEM_BYTES + len(item.data) for item in items)
            self._filled |= {name: None} if items else {}


def _has(prompt: bytes, value: str) -> bool:
    return value.encode() in prompt and is_in_text(value, msgspec.msgpack.decode(prompt))


class LocalMemory:
    """An in-process `RuleMemory` without a journal, for tests and rehearsals."""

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
    """The parts of a conversation's name, as built by `conversation_name`."""

    tenant: str
    run: str
    # For a person's chat, the session id's hash of the person and the conversation. For other sessions, "".
    mark: str
    digest: str  # A digest of the session id, since the id may name a person.


def parts_of(conversation: str) -> Parts:
    return Parts(*conversation.split(" "))


def conversation_name(tenant: str, session: str) -> str:
    run = session.partition("/")[0]
    mark = session.rpartition("+")[2][:HASH_CHARS] if conversation_owner(session) else ""
    return f"{tenant} {run if RUN.match(run) else ''} {mark} {digest(session)}"
