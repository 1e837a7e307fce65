"""The contents of one memory: a state machine that is fed from its journal.

`decide_*` check a request and return the records to journal, or raise; `apply` folds a record in. So a memory that was restarted
knows what it had acknowledged, and nothing else.

    remember    a text that is new         → an item with the next id
                the same text again        → the item that is there, with one more time; its importance only rises
                with `replaces`            → the older item stays for the history, and is no longer current
    rows        a row that came before     → the item that is there, even if it was corrected since
                any other row              → as `remember`
    relate      the same statement again   → the relation that is there
    forget      ids                        → gone, with the relations and summaries that were made of them
    erase       a person                   → the same for what is certainly theirs or names them (`persons.py`)

Two texts are the same if they have the same words in the same order, from the same person. Case, spaces and a full stop at the
end do not count. Texts that are merely alike are never merged: "500 EUR" is not "5000 EUR".

A full memory makes room: items that were replaced go first, then the least important, of these the one that was not said for
longest, and never what is pinned. What was summarised may go, and its summary stays.
"""

from __future__ import annotations

import heapq
import unicodedata
from collections import ChainMap, Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ..errors import AIPError, Corrupt, InvalidPayload, NotFound
from ..runtime.journal.records import FIRST
from ..runtime.journal.records import Record as JournalRecord
from .importance import estimate
from .items import UNKNOWN, Item, Relation
from .persons import KIND, Match, Person

ITEMS_MAX = 250_000  # About 200 MB with their indexes. More belongs into several memories.
RELATIONS_MAX = 250_000
RELATIONS_OF_ONE_MAX = (
    10_000  # A thing that is related to everything leads nowhere, and its neighbours take long to read.
)
TEXTS_MAX = 1_000  # In one request, which others wait for.
TEXT_BYTES_MAX = 16 * 2**10  # A model reads the hits: split longer texts into paragraphs.
BYTES_MAX = 256 * 2**20  # Of all texts. A snapshot has them twice in memory.
NAME_CHARS_MAX = 256  # Of a person, a session, a thing or a relation.
EARLIER_MAX = (
    32  # Earlier times of an item. Only greetings are said more often, and each change journals all.
)
CALLS_MAX = 4  # Calls of an item whose retries are recognised.
ROOM_SHARE = 0.01  # So much of a full memory goes at once, since the search for it reads every item.

FORM = FIRST
RECORD_KIND = 1


class MemoryFull(AIPError):
    """The memory is full and all its items are pinned, or one item has too many relations."""

    code = "memory.full"
    default_hint = "forget something, or begin another memory"


class ItemsRecord(msgspec.Struct, frozen=True, array_like=True, tag="i"):
    """Items as they are from now on: new ones, and changed ones under their old ids."""

    items: list[Item]


class RelationRecord(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    relation: Relation


class ForgottenRecord(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    """Ids of items and relations."""

    ids: list[int]


class Erasure(NamedTuple):
    """The memories that the erasure of a person removes, and the possible matches that it leaves."""

    gone: list[Item | Relation]
    doubtful: list[Item | Relation]
    is_whole: bool = False  # The memory is the person's own.


class Said(NamedTuple):
    """An item without an id, and which of its fields the caller gave."""

    item: Item
    has_importance: bool = True
    has_time: bool = True
    # Corrected rows before it in its file, with the same words and time. They are other items: Rome, Oslo, and Rome again.
    twins: int = 0


Record = ItemsRecord | RelationRecord | ForgottenRecord

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)
_snapshots = msgspec.msgpack.Decoder(tuple[int, list[Item], list[Relation]])


def encode_record(record: Record) -> bytes:
    return _encoder.encode(record)


class Contents:
    """Items and relations by id, in the order of their ids. `items_max` replaces `ITEMS_MAX`."""

    def __init__(self, items_max: int | None = None) -> None:
        self._items_max = items_max
        self.items: dict[int, Item] = {}
        self.relations: dict[int, Relation] = {}
        self.last_id = 0
        self.size_bytes = 0  # Of all texts.
        self.has_forgotten = False  # Since the last snapshot: the journal still has what is gone.
        self._same: dict[bytes, int] = {}  # Digest of person and words -> the current item.
        self._corrected: dict[bytes, set[int]] = {}  # The same -> the items that were replaced.
        self._statements: dict[tuple[str, str, str], int] = {}
        self._degrees: Counter[str] = Counter()  # Thing -> its relations.

    def current(self) -> Iterator[Item]:
        """The items that no other has replaced."""
        return (item for item in self.items.values() if not item.replaced_by)

    # Decide ---------------------------------------------------------------------------------------------------------

    def decide_remember(
        self, texts: Sequence[str], like: Item, replaces: Collection[int] = (), *, estimated: bool = False
    ) -> tuple[list[int], list[Record]]:
        """Remember texts, with everything else as in `like`. Returns their ids, and the records to journal.

        With `estimated`, the importance of each new item is estimated from its text.
        """
        check_count(len(texts))
        for source in like.sources:
            self._check_id(source)
        person = like.person or self._whose(replaces)
        change, ids = _Change(self), []
        for text in texts:
            check_item(item := replace(like, text=text, person=person))
            digest = digest_of(item)
            ids.append(change.say(Said(item, not estimated), digest, change.current(digest)).id)
        for old in self._newest(replaces, ids):
            change.put[old.id] = replace(old, replaced_by=ids[0])
        return ids, self._records(change, ids)

    def decide_rows(self, rows: Sequence[Said]) -> tuple[list[int], list[Record]]:
        """Remember checked items that each have their own source. The same rows a second time change nothing."""
        change, ids = _Change(self), []
        for said in rows:
            for id in {said.item.replaced_by} - {0, UNKNOWN} | set(said.item.sources):
                self._check_id(id)
            digest = digest_of(said.item)
            item = change.say(said, digest, change.of_row(said, digest))
            if said.item.replaced_by and item.at_s // 1 <= said.item.at_s:  # Else it was said again since.
                change.correct(item, digest, said.item.replaced_by)
            ids.append(item.id)
        return ids, self._records(change, ids)

    def _records(self, change: _Change, ids: Collection[int]) -> list[Record]:
        put = [item for item in change.put.values() if item != self.items.get(item.id)]
        return [*self._make_room(put, kept={*ids, *change.put}), ItemsRecord(put)] if put else []

    def _whose(self, replaces: Collection[int]) -> str:
        """The person whom the replaced items are about, if there is only one."""
        persons = {self.items[id].person for id in replaces if id in self.items}
        return persons.pop() if len(persons) == 1 else ""

    def _newest(self, replaces: Collection[int], by: Sequence[int]) -> Iterator[Item]:
        """The items to replace: an old one may have been corrected before, then its correction is meant."""
        for id in replaces:
            self._check_id(id)
            item = self.items.get(id)
            while item is not None and item.replaced_by:
                item = self.items.get(item.replaced_by)
            if item is not None and item.id not in by:
                yield item

    def _make_room(self, put: Sequence[Item], kept: Collection[int]) -> list[Record]:
        """The record that forgets items, if these new and changed ones would not fit."""
        before = [self.items[item.id] for item in put if item.id in self.items]
        new_bytes = sum(map(_size, put)) - sum(map(_size, before))
        over = len(self.items) + len(put) - len(before) - (self._items_max or ITEMS_MAX)
        over_bytes = self.size_bytes + new_bytes - BYTES_MAX
        if over <= 0 and over_bytes <= 0:
            return []
        count = max(over, int(len(self.items) * ROOM_SHARE), 1)
        free = [item for item in self.items.values() if not item.pinned and item.id not in kept]
        if over_bytes > 0:
            gone: list[Item] = []
            freed = 0
            for item in sorted(free, key=_worth):
                if freed >= over_bytes and len(gone) >= count:
                    break
                gone.append(item)
                freed += _size(item)
        else:
            gone, freed = heapq.nsmallest(count, free, key=_worth), 0
        if len(gone) < over or freed < over_bytes:
            raise MemoryFull(f"the memory is full: it has {len(self.items)} items, and none may be forgotten")
        return [ForgottenRecord([item.id for item in gone])]

    def decide_relations(self, relations: Sequence[Relation]) -> tuple[list[int], list[Record]]:
        ids = []
        added: dict[tuple[str, str, str], Relation] = {}
        degrees: Counter[str] = Counter()
        for relation in relations:
            check_relation(relation)
            if relation.source:
                self._check_id(relation.source)
            statement = _statement(relation)
            if statement not in self._statements and statement not in added:
                for thing in {relation.subject.casefold(), relation.object.casefold()}:
                    degrees[thing] += 1
                    if self._degrees[thing] + degrees[thing] > RELATIONS_OF_ONE_MAX:
                        raise MemoryFull(
                            f"{thing[:80]!r} has {RELATIONS_OF_ONE_MAX} relations, the limit",
                            hint="relate more specific things",
                        )
                if len(self.relations) + len(added) >= RELATIONS_MAX:
                    raise MemoryFull(f"the memory has {RELATIONS_MAX} relations, the limit")
                added[statement] = replace(relation, id=self.last_id + len(added) + 1)
            ids.append(self._statements.get(statement) or added[statement].id)
        return ids, [RelationRecord(one) for one in added.values()]

    def decide_forget(self, ids: Collection[int]) -> list[Record]:
        """Forget items and relations, with what was made of them. Those that are gone already are left out."""
        for id in ids:
            self._check_id(id)
        return self._forget({id for id in ids if id in self.items or id in self.relations})

    def decide_erase(self, id: str, name: str = "") -> Erasure:
        """Find what is from or about a person, or unmistakably names them. `name` is that of this memory."""
        person = Person(id)
        if not person:
            raise InvalidPayload("the person is empty", hint="give their id, such as ada@example.org")
        every: dict[int, Item | Relation] = {**self.items, **self.relations}
        is_namesake = person.has_id(name)
        if is_namesake and self._is_own(person, id, name):
            return Erasure(list(every.values()), [], is_whole=True)
        matches = {item.id: person.in_item(item) for item in self.items.values()}
        matches |= {relation.id: person.in_relation(relation) for relation in self.relations.values()}
        gone = self._with_derived({one for one, match in matches.items() if match is Match.CERTAIN})
        doubtful = [one for one, match in matches.items() if (match or is_namesake) and one not in gone]
        return Erasure([every[one] for one in sorted(gone)], [every[one] for one in sorted(doubtful)])

    def _is_own(self, person: Person, id: str, name: str) -> bool:
        """Whether a memory with the person's name is theirs. A plain name, such as `support`, may be that of a shared one."""
        if name.startswith(KIND) or "@" in name:
            return True
        persons = {item.person for item in self.items.values()} - {""}
        # The memory `ada` may know its one person as `ada@example.org`.
        return all(map(person.has_id, persons)) or (len(persons) == 1 and not id.strip().startswith(KIND))

    def _forget(self, ids: set[int]) -> list[Record]:
        return [ForgottenRecord(sorted(self._with_derived(ids)))] if ids else []

    def _with_derived(self, ids: set[int]) -> set[int]:
        """The ids with those of the summaries and relations that were made of them."""
        for item in self.items.values():  # In order of ids: a summary comes after its sources.
            if not ids.isdisjoint(item.sources):
                ids.add(item.id)
        return ids | {relation.id for relation in self.relations.values() if relation.source in ids}

    def _check_id(self, id: int) -> None:
        if not 0 < id <= self.last_id:
            raise NotFound(f"this memory never had an item {id}", hint="`recall` and `history` tell the ids")

    # Apply ----------------------------------------------------------------------------------------------------------

    def apply(self, record: JournalRecord) -> None:
        self.fold(_decoder.decode(record.payload))

    def fold(self, record: Record) -> None:
        match record:
            case ItemsRecord():
                for item in record.items:
                    self._put(item)
            case RelationRecord():
                self._relate(record.relation)
            case ForgottenRecord():
                self.has_forgotten = True
                for id in record.ids:
                    self._drop(id)

    def _put(self, item: Item) -> None:
        if (old := self.items.get(item.id)) is not None:
            self._leave(old)
        self.items[item.id] = item  # An old one keeps its place in the order.
        if item.id > self.last_id:
            self.last_id = item.id
        self.size_bytes += _size(item)
        if item.replaced_by:
            self._corrected.setdefault(digest_of(item), set()).add(item.id)
        else:
            self._same[digest_of(item)] = item.id

    def _relate(self, relation: Relation) -> None:
        self.relations[relation.id] = relation
        self.last_id = max(self.last_id, relation.id)
        self._statements[_statement(relation)] = relation.id
        self._degrees.update({relation.subject.casefold(), relation.object.casefold()})

    def _drop(self, id: int) -> None:
        if (item := self.items.pop(id, None)) is not None:
            self._leave(item)
        elif (relation := self.relations.pop(id, None)) is not None:
            del self._statements[_statement(relation)]
            for thing in {relation.subject.casefold(), relation.object.casefold()}:
                self._degrees[thing] -= 1
                if not self._degrees[thing]:
                    del self._degrees[thing]

    def _leave(self, item: Item) -> None:
        """Take an item out of the counts."""
        self.size_bytes -= _size(item)
        digest = digest_of(item)
        if item.replaced_by:
            self._corrected[digest].remove(item.id)
            if not self._corrected[digest]:
                del self._corrected[digest]
        elif self._same.get(digest) == item.id:
            del self._same[digest]

    def snapshot(self) -> bytes:
        return _encoder.encode((self.last_id, list(self.items.values()), list(self.relations.values())))

    def restore(self, snapshot: bytes) -> None:
        try:
            last_id, items, relations = _snapshots.decode(snapshot)
        except msgspec.DecodeError as error:
            raise Corrupt(f"the snapshot of a memory cannot be read: {error}") from None
        for item in items:
            self._put(item)
        for relation in relations:
            self._relate(relation)
        self.last_id = last_id


class _Change:
    """The items of a memory as they will be after one request."""

    def __init__(self, contents: Contents) -> None:
        self.put: dict[int, Item] = {}
        self._items = ChainMap(self.put, contents.items)
        self._same = ChainMap({}, contents._same)
        self._corrected = ChainMap({}, contents._corrected)
        self._last_id = contents.last_id

    def current(self, digest: bytes) -> Item | None:
        return self._items.get(self._same.get(digest, 0))

    def of_row(self, said: Said, digest: bytes) -> Item | None:
        """The item that a row means: the one with its words and time, or else the current one with its words."""
        current = self.current(digest)
        alike = [*(self._items[id] for id in sorted(self._corrected.get(digest, ()))), current]
        same = [item for item in alike if item and is_among(said, item)]
        if said.twins < len(same):
            return same[said.twins]
        return None if said.item.replaced_by else current

    def say(self, said: Said, digest: bytes, known: Item | None) -> Item:
        """Add an item, or one more time to the known one."""
        item = said.item
        if known is None:
            self._last_id += 1
            importance = item.importance if said.has_importance else estimate(item.text)
            item = replace(item, id=self._last_id, importance=importance)
            if item.earlier:
                item = _with_times(item, item.times)
            if item.replaced_by:
                self._hide(item, digest)
            else:
                self._same[digest] = item.id
        else:
            item = _said_again(known, said)
        self.put[item.id] = item
        return item

    def correct(self, item: Item, digest: bytes, by: int) -> None:
        """Have an item replaced, unless its correction is known already or the corrections would form a circle."""
        if item.replaced_by not in (0, UNKNOWN):
            return
        newest = self._items.get(by)
        while newest is not None and newest.id != item.id:
            newest = self._items.get(newest.replaced_by)
        if newest is None:
            self.put[item.id] = replace(item, replaced_by=by)
            self._hide(item, digest)

    def _hide(self, item: Item, digest: bytes) -> None:
        self._corrected[digest] = {*self._corrected.get(digest, ()), item.id}
        if self._same.get(digest) == item.id:
            self._same[digest] = 0


def is_among(said: Said, item: Item) -> bool:
    """Whether a row tells of a time that an item with its words has, or has dropped. Files have times to the second."""
    if len(item.earlier) == EARLIER_MAX and (not said.has_time or said.item.at_s < item.at_s):
        return True
    if not said.has_time:
        return any(session == said.item.session for _, session in item.times)
    known = {(at_s // 1, session) for at_s, session in item.times}
    return any((at_s // 1, session) in known for at_s, session in said.item.times)


def _said_again(known: Item, said: Said) -> Item:
    again = said.item
    item = replace(
        known,
        importance=max(known.importance, again.importance if said.has_importance else 0.0),
        pinned=known.pinned or again.pinned,
        labels=tuple(sorted({*known.labels, *again.labels})),
    )
    is_retry = any(call in known.calls for call in again.calls)
    if is_retry or (not said.has_time and is_among(said, known)):
        return item
    run = again.run if again.at_s > known.at_s else known.run
    item = replace(item, run=run, calls=(*known.calls, *again.calls)[-CALLS_MAX:])
    return _with_times(item, (*known.times, *again.times))


def _with_times(item: Item, times: Iterable[tuple[float, str]]) -> Item:
    """The item as said at these times. Of too many, the oldest go, but first those whose session has a later one."""
    distinct: dict[tuple[float, str], float] = {}
    for at_s, session in times:
        distinct[at_s // 1, session] = max(at_s, distinct.get((at_s // 1, session), at_s))
    ordered = sorted(((at_s, session) for (_, session), at_s in distinct.items()), key=lambda one: one[0])
    last = {session: at_s for at_s, session in ordered}
    kept = set(sorted(ordered, key=lambda one: last[one[1]] == one[0])[-EARLIER_MAX - 1 :])
    *earlier, (at_s, session) = (one for one in ordered if one in kept)
    return replace(item, at_s=at_s, session=session, earlier=tuple(earlier))


def _worth(item: Item) -> tuple[bool, float, float, int]:
    return not item.replaced_by, item.importance, item.at_s, item.id


def _size(item: Item) -> int:
    return len(item.text.encode()) + sum(len(session.encode()) for _, session in item.earlier)


def digest_of(item: Item) -> bytes:
    """A digest that is equal for items with the same words from the same person."""
    words = " ".join(unicodedata.normalize("NFC", item.text).casefold().split()).rstrip(" .")
    return blake2b("\0".join((item.person, item.speaker, words)).encode(), digest_size=16).digest()


def _statement(relation: Relation) -> tuple[str, str, str]:
    return relation.subject.casefold(), relation.relation.casefold(), relation.object.casefold()


def check_count(count: int, what: str = "texts") -> None:
    if not 0 < count <= TEXTS_MAX:
        raise InvalidPayload(f"invalid number of {what}: {count}", hint=f"pass 1 to {TEXTS_MAX}")


def check_item(item: Item) -> None:
    if not item.text.strip():
        raise InvalidPayload("a text is empty: there is nothing to remember")
    size_bytes = len(item.text.encode("utf-8", "replace"))
    if size_bytes > TEXT_BYTES_MAX:
        raise InvalidPayload(
            f"text too long: {size_bytes} bytes, limit {TEXT_BYTES_MAX}",
            hint="split it into paragraphs, which are found one by one, and pass them together",
        )
    _check_names({"person": item.person, "speaker": item.speaker, "session": item.session, "run": item.run})
    for _, session in item.earlier:
        _check_names({"session": session})
    if not 0 <= item.importance <= 1:
        raise InvalidPayload(
            f"importance {item.importance} is out of range", hint="write a number from 0 to 1"
        )


def check_relation(relation: Relation) -> None:
    parts = {"subject": relation.subject, "relation": relation.relation, "object": relation.object}
    _check_names(parts)
    if empty := [name for name, text in parts.items() if not text.strip()]:
        raise InvalidPayload(f"the {empty[0]} of a relation is empty", hint="such as Ada, lives in, Oslo")


def _check_names(names: Mapping[str, str]) -> None:
    for what, name in names.items():
        if len(name) > NAME_CHARS_MAX:
            raise InvalidPayload(f"the {what} has {len(name)} characters; the limit is {NAME_CHARS_MAX}")
