"""The contents of one memory: a state machine that is fed from its journal.

The `decide_*` methods validate a request and return the records to journal, or raise; `apply` applies a record. So a restarted
memory holds exactly what it had acknowledged.

    request    input                      result
    remember   a new text                 an item with the next id
               the same text again        the existing item, with one more timestamp; its importance never falls
               a text with `replaces`     the replaced item stays in the history, but is no longer current
    import     a row imported before      the existing item, even if it was corrected since
               any other row              the same as for `remember`
    relate     the same statement again   the existing relation
    forget     ids                        these entries are removed, with the relations and summaries derived from them
    erase      a person                   entries that certainly belong to or name the person are forgotten (`persons.py`)

Two texts are the same if they have the same words in the same order, from the same person. Case, spaces and a full stop at the
end do not count. Texts that are merely alike are never merged: "500 EUR" is not "5000 EUR".

A full memory evicts items: replaced items first, then the least important, and among equals the least recently said. Pinned
items are never evicted. A summary stays when its sources are evicted.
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
from ..runtime.guard.credential import owner_digest
from ..runtime.journal.records import FIRST, Record as JournalRecord
from .items import UNKNOWN, Item, Relation
from .persons import KIND, Match, Person

ITEMS_MAX = 250_000  # This many items take about 200 MB with their indexes. Use several memories for more.
RELATIONS_MAX = 250_000
RELATIONS_OF_ONE_MAX = (
    10_000  # The maximum number of relations per entity. Hubs are useless in a search, and slow to read.
)
TEXTS_MAX = 1_000  # The maximum number of texts per request, since other requests wait meanwhile.
TEXT_BYTES_MAX = 16 * 2**10  # A model reads the hits, so longer texts must be split into paragraphs.
# The limit on the total size of all texts. Taking a snapshot needs twice as much RAM.
BYTES_MAX = 256 * 2**20
NAME_CHARS_MAX = 256  # The maximum length of the name of a person, session, entity or relation.
EARLIER_MAX = (
    # The maximum number of earlier timestamps per item. Every change to an item writes all its timestamps to the journal. In
    # practice only greetings are said more often than this.
    32
)
CALLS_MAX = 4  # The number of recent calls remembered per item to detect retries.
ROOM_SHARE = 0.01  # The share of a full memory evicted at once, since each eviction scans every item.

FORM = FIRST
RECORD_KIND = 1


class MemoryFull(AIPError):
    """The memory is full and all its items are pinned, or one item has too many relations."""

    code = "memory.full"
    default_hint = "forget something, or begin another memory"


class ItemsRecord(msgspec.Struct, frozen=True, array_like=True, tag="i"):
    """A journal record with the new state of items: new items, and changed items under their existing ids."""

    items: list[Item]


class RelationRecord(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    relation: Relation


class ForgottenRecord(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    """A journal record with the ids of removed items and relations."""

    ids: list[int]


class Erasure(NamedTuple):
    """The result of erasing a person: `gone` lists the entries to remove. `doubtful` lists uncertain matches, which are kept."""

    gone: list[Item | Relation]
    doubtful: list[Item | Relation]
    is_whole: bool = False  # Whether the entire memory belongs to the person.
    anonymous: int = (
        0  # The number of other entries without a person or a writer, as earlier releases stored them.
    )


class Said(NamedTuple):
    """An incoming item that has no id yet, with flags for the fields that the caller set explicitly."""

    item: Item
    has_importance: bool = True
    has_time: bool = True
    # An imported file may repeat a text with the same timestamp: "lives in Rome", corrected to Oslo, then "lives in Rome"
    # again. Each repetition must stay a separate item. This counts the earlier, corrected rows with this row's text and time.
    twins: int = 0


Record = ItemsRecord | RelationRecord | ForgottenRecord

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)
_snapshots = msgspec.msgpack.Decoder(tuple[int, list[Item], list[Relation]])


def encode_record(record: Record) -> bytes:
    return _encoder.encode(record)


class Contents:
    """A memory's items and relations, keyed and ordered by id. `items_max` overrides `ITEMS_MAX`."""

    def __init__(self, items_max: int | None = None) -> None:
        self._items_max = items_max
        self.items: dict[int, Item] = {}
        self.relations: dict[int, Relation] = {}
        self.last_id = 0
        self.size_bytes = 0  # The total size of all texts.
        self.has_forgotten = False  # Whether the journal still holds data deleted since the last snapshot.
        self._same: dict[bytes, int] = {}  # Each unreplaced item's id, by `digest_of(item)`.
        # The ids of the items that newer items have replaced, by `digest_of(item)`.
        self._corrected: dict[bytes, set[int]] = {}
        self._statements: dict[tuple[str, str, str], int] = {}
        self._degrees: Counter[str] = Counter()  # The number of relations of each entity.

    def current(self) -> Iterator[Item]:
        """Iterate over the items that have not been replaced."""
        return (item for item in self.items.values() if not item.replaced_by)

    def replaced(self) -> Iterator[Item]:
        return (self.items[id] for ids in self._corrected.values() for id in ids)

    # Decide ---------------------------------------------------------------------------------------------------------

    def decide_remember(
        self, texts: Sequence[str], like: Item, replaces: Collection[int] = (), *, estimated: bool = False
    ) -> tuple[list[int], list[Record]]:
        """Decide how to store texts, taking all other fields from `like`. Returns their ids and the records to journal.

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
        """Return the item id of each validated row, and the journal records that store the rows.

        Storing the same rows again changes nothing.
        """
        change, ids = _Change(self), []
        for row in rows:
            for id in {row.item.replaced_by} - {0, UNKNOWN} | set(row.item.sources):
                self._check_id(id)
            digest = digest_of(row.item)
            item = change.say(row, digest, change.of_row(row, digest))
            # The row may name a correction (`replaced_by`). Ignore that correction if the same text was said again later.
            if row.item.replaced_by and item.at_s // 1 <= row.item.at_s:
                change.correct(item, digest, row.item.replaced_by)
            ids.append(item.id)
        return ids, self._records(change, ids)

    def _records(self, change: _Change, ids: Collection[int]) -> list[Record]:
        put = [item for item in change.put.values() if item != self.items.get(item.id)]
        return self.decide_put(put, kept={*ids, *change.put})

    def decide_put(self, put: list[Item], kept: Collection[int]) -> list[Record]:
        """Return the records that store items as they are, after making room. Neither these nor the ids in `kept` are evicted."""
        return (
            [*self._make_room(put, kept={*kept, *(item.id for item in put)}), ItemsRecord(put)] if put else []
        )

    def _whose(self, replaces: Collection[int]) -> str:
        """Return the person whom the replaced items are about, or "" if they are not about exactly one person."""
        persons = {self.items[id].person for id in replaces if id in self.items}
        return persons.pop() if len(persons) == 1 else ""

    def _newest(self, replaces: Collection[int], by: Sequence[int]) -> Iterator[Item]:
        """Yield the items to replace. For an item that was already corrected, yield its latest correction."""
        for id in replaces:
            self._check_id(id)
            item = self.items.get(id)
            while item is not None and item.replaced_by:
                item = self.items.get(item.replaced_by)
            if item is not None and item.id not in by:
                yield item

    def _make_room(self, put: Sequence[Item], kept: Collection[int]) -> list[Record]:
        """Return the record that evicts enough items for the items in `put` to fit, or [] if they fit already.

        The ids in `kept` are not evicted. Raises `MemoryFull`.
        """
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
        changed: dict[int, Relation] = {}
        degrees: Counter[str] = Counter()
        for relation in relations:
            check_relation(relation)
            if relation.source:
                self._check_id(relation.source)
            statement = _statement(relation)
            if known := self.relations.get(self._statements.get(statement, 0)):
                if (chats := _chats_of_both(known.chats, relation.chats)) != known.chats:
                    changed[known.id] = replace(known, chats=chats)
            elif statement not in added:
                for thing in {relation.subject.casefold(), relation.object.casefold()}:
                    degrees[thing] += 1
                    if self._degrees[thing] + degrees[thing] > RELATIONS_OF_ONE_MAX:
                        raise MemoryFull(
                            f"{thing[:80]!r} has {RELATIONS_OF_ONE_MAX} relations, which is the limit",
                            hint="relate more specific things",
                        )
                if len(self.relations) + len(added) >= RELATIONS_MAX:
                    raise MemoryFull(f"the memory has {RELATIONS_MAX} relations, which is the limit")
                added[statement] = replace(relation, id=self.last_id + len(added) + 1)
            ids.append(self._statements.get(statement) or added[statement].id)
        return ids, [RelationRecord(relation) for relation in (*changed.values(), *added.values())]

    def decide_forget(self, ids: Collection[int]) -> list[Record]:
        """Return the records that remove items and relations, and everything derived from them.

        Already removed ids are ignored.
        """
        for id in ids:
            self._check_id(id)
        return self._forget({id for id in ids if id in self.items or id in self.relations})

    def decide_erase(self, id: str, name: str = "") -> Erasure:
        """Find the entries that are from or about the person `id`, or that unmistakably name that person.

        `name` is this memory's name.
        """
        person = Person(id)
        if not person:
            raise InvalidPayload("the person is empty", hint="give their id, such as ada@example.org")
        every: dict[int, Item | Relation] = {**self.items, **self.relations}
        is_namesake = person.has_id(name)
        if is_namesake and self._is_own(person, id, name):
            return Erasure(list(every.values()), [], is_whole=True)
        matches = {item.id: person.in_item(item) for item in self.items.values()}
        matches |= {relation.id: person.in_relation(relation) for relation in self.relations.values()}
        gone = self._with_derived({key for key, match in matches.items() if match is Match.CERTAIN})
        writer = owner_digest(KIND + id.strip().removeprefix(KIND))
        doubtful = [
            key
            for key, match in matches.items()
            if (match or is_namesake or every[key].writer == writer) and key not in gone
        ]
        unknown = {item.id for item in self.items.values() if not (item.person or item.writer)}
        unknown |= {stated.id for stated in self.relations.values() if not (stated.source or stated.writer)}
        return Erasure(
            [every[key] for key in sorted(gone)],
            [every[key] for key in sorted(doubtful)],
            anonymous=len(unknown.difference(gone, doubtful)),
        )

    def _is_own(self, person: Person, id: str, name: str) -> bool:
        """Return whether this whole memory belongs to `person`.

        The memory's `name` is already known to match the person's `id`.

        The match alone is not enough: a plain name such as `support` may also denote a memory that many people share.
        """
        if name.startswith(KIND) or "@" in name:
            return True
        persons = {item.person for item in self.items.values()} - {""}
        # The memory is the person's if no item belongs to anyone else. A bare id such as `ada` also matches if the items belong
        # to just one person, who may be stored as `ada@example.org`.
        return all(map(person.has_id, persons)) or (len(persons) == 1 and not id.strip().startswith(KIND))

    def _forget(self, ids: set[int]) -> list[Record]:
        return [ForgottenRecord(sorted(self._with_derived(ids)))] if ids else []

    def _with_derived(self, ids: set[int]) -> set[int]:
        """Return the ids plus those of the summaries and relations derived from them."""
        for item in self.items.values():  # One pass suffices: a summary has a higher id than its sources.
            if not ids.isdisjoint(item.sources):
                ids.add(item.id)
        return ids | {relation.id for relation in self.relations.values() if relation.source in ids}

    def _check_id(self, id: int) -> None:
        if not 0 < id <= self.last_id:
            raise NotFound(
                f"this memory never had an item {id}", hint="`recall` and `history` return the ids"
            )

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
        self.items[item.id] = item  # An existing item keeps its position in the dict.
        if item.id > self.last_id:
            self.last_id = item.id
        self.size_bytes += _size(item)
        if item.replaced_by:
            self._corrected.setdefault(digest_of(item), set()).add(item.id)
        else:
            self._same[digest_of(item)] = item.id

    def _relate(self, relation: Relation) -> None:
        if relation.id not in self.relations:
            self._degrees.update({relation.subject.casefold(), relation.object.casefold()})
        self.relations[relation.id] = relation
        self.last_id = max(self.last_id, relation.id)
        self._statements[_statement(relation)] = relation.id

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
        """Remove an item from the size total and the digest indexes."""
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
    """An overlay that shows a memory's items as they will be after one request."""

    def __init__(self, contents: Contents) -> None:
        self.put: dict[int, Item] = {}
        self._items = ChainMap(self.put, contents.items)
        self._same = ChainMap({}, contents._same)
        self._corrected = ChainMap({}, contents._corrected)
        self._last_id = contents.last_id

    def current(self, digest: bytes) -> Item | None:
        return self._items.get(self._same.get(digest, 0))

    def of_row(self, said: Said, digest: bytes) -> Item | None:
        """Return the stored item that the imported row `said` repeats, or None if the row needs a new item.

        An item with the same text and time is preferred. Otherwise the current item with that text is used, unless the row is
        marked as replaced.
        """
        current = self.current(digest)
        alike = [*(self._items[id] for id in sorted(self._corrected.get(digest, ()))), current]
        same = [item for item in alike if item and is_among(said, item)]
        if said.twins < len(same):
            return same[said.twins]
        return None if said.item.replaced_by else current

    def say(self, said: Said, digest: bytes, known: Item | None) -> Item:
        """Add a new item or, if `known` is given, record that the known item was said again."""
        item = said.item
        if known is None:
            self._last_id += 1
            from .importance import (
                estimate,  # Imported late: erasure and backups load this module without `regex`.
            )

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
        """Mark an item as replaced by the item `by`, unless it already has a correction or this would create a cycle."""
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
    """Return whether the time of `said` is among the timestamps of `item`, or may be among those dropped at the limit.

    Times are compared to the second.
    """
    if len(item.earlier) == EARLIER_MAX and (not said.has_time or said.item.at_s < item.at_s):
        return True
    if not said.has_time:
        return any(session == said.item.session for _, session in item.times)
    times = {(at_s // 1, session) for at_s, session in item.times}
    return any((at_s // 1, session) in times for at_s, session in said.item.times)


def _said_again(known: Item, said: Said) -> Item:
    again = said.item
    item = replace(
        known,
        importance=max(known.importance, again.importance if said.has_importance else 0.0),
        pinned=known.pinned or again.pinned,
        labels=tuple(sorted({*known.labels, *again.labels})),
        chats=_chats_of_both(known.chats, again.chats),
    )
    is_retry = any(call in known.calls for call in again.calls)
    if is_retry or (not said.has_time and is_among(said, known)):
        return item
    run = again.run if again.at_s > known.at_s else known.run
    item = replace(item, run=run, calls=(*known.calls, *again.calls)[-CALLS_MAX:])
    return _with_times(item, (*known.times, *again.times))


def _chats_of_both(known: tuple[str, ...], again: tuple[str, ...]) -> tuple[str, ...]:
    """Return the `chats` of an entry that is stored again. An entry that very many conversations share belongs to none."""
    chats = tuple(dict.fromkeys((*known, *again)))
    return chats if known and again and len(chats) <= EARLIER_MAX else ()


def _with_times(item: Item, times: Iterable[tuple[float, str]]) -> Item:
    """Return the item with these timestamps.

    If there are too many, the oldest are dropped. The last timestamp of each session is dropped only after all others.
    """
    distinct: dict[tuple[float, str], float] = {}
    for at_s, session in times:
        distinct[at_s // 1, session] = max(at_s, distinct.get((at_s // 1, session), at_s))
    ordered = sorted(((at_s, session) for (_, session), at_s in distinct.items()), key=lambda pair: pair[0])
    last = {session: at_s for at_s, session in ordered}
    kept = set(sorted(ordered, key=lambda pair: last[pair[1]] == pair[0])[-EARLIER_MAX - 1 :])
    *earlier, (at_s, session) = (pair for pair in ordered if pair in kept)
    return replace(item, at_s=at_s, session=session, earlier=tuple(earlier))


def _worth(item: Item) -> tuple[bool, float, float, int]:
    return not item.replaced_by, item.importance, item.at_s, item.id


def _size(item: Item) -> int:
    return len(item.text.encode()) + sum(len(session.encode()) for _, session in item.earlier)


def digest_of(item: Item) -> bytes:
    """Return a digest that is equal for items with the same words from the same person."""
    words = " ".join(unicodedata.normalize("NFC", item.text).casefold().split()).rstrip(" .")
    return blake2b("\0".join((item.person, item.speaker, words)).encode(), digest_size=16).digest()


def _statement(relation: Relation) -> tuple[str, str, str]:
    return relation.subject.casefold(), relation.relation.casefold(), relation.object.casefold()


def check_count(count: int, what: str = "texts") -> None:
    if not 0 < count <= TEXTS_MAX:
        raise InvalidPayload(f"invalid number of {what}: {count}", hint=f"pass 1 to {TEXTS_MAX} per call")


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
        raise InvalidPayload(
            f"the {empty[0]} of a relation is empty",
            hint="give three parts, such as 'Ada', 'lives in', 'Oslo'",
        )


def _check_names(names: Mapping[str, str]) -> None:
    for what, name in names.items():
        if len(name) > NAME_CHARS_MAX:
            raise InvalidPayload(f"the {what} has {len(name)} characters; the limit is {NAME_CHARS_MAX}")
