"""The contents of one memory: a state machine that is fed from its journal.

`decide_*` check a request and return the records to journal, or raise; `apply` folds a record in. So a memory that was restarted
knows what it had acknowledged, and nothing else.

    remember    a text that is new         → an item with the next id
                the same text again        → the item that is there; its importance only rises
                with `replaces`            → the older item stays for the history, and is no longer current
    relate      the same statement again   → the relation that is there
    forget      ids                        → gone, with the relations and summaries that were made of them
    erase       a person                   → the same for what is certainly theirs or names them (`persons.py`)

Two texts are the same if they have the same words in the same order, from the same person. Case, spaces and a full stop at the
end do not count. Texts that are merely alike are never merged: "500 EUR" is not "5000 EUR".

A full memory makes room: items that were replaced go first, then the least important, of these the oldest, and never what is
pinned. What was summarised may go, and its summary stays.
"""

from __future__ import annotations

import heapq
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from ..errors import AIPError, Corrupt, InvalidPayload, NotFound
from ..runtime.journal_format import FIRST
from ..runtime.journal_format import Record as JournalRecord
from .items import Item, Relation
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


Record = ItemsRecord | RelationRecord | ForgottenRecord

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)
_snapshots = msgspec.msgpack.Decoder(tuple[int, list[Item], list[Relation]])


def encode_record(record: Record) -> bytes:
    return _encoder.encode(record)


class Contents:
    """Items and relations by id, in the order of their ids."""

    def __init__(self) -> None:
        self.items: dict[int, Item] = {}
        self.relations: dict[int, Relation] = {}
        self.last_id = 0
        self.size_bytes = 0  # Of all texts.
        self.has_forgotten = False  # Since the last snapshot: the journal still has what is gone.
        self._same: dict[bytes, int] = {}  # Digest of person and words -> the current item.
        self._statements: dict[tuple[str, str, str], int] = {}
        self._degrees: Counter[str] = Counter()  # Thing -> its relations.

    def current(self) -> Iterator[Item]:
        """The items that no other has replaced."""
        return (item for item in self.items.values() if not item.replaced_by)

    # Decide ---------------------------------------------------------------------------------------------------------

    def decide_remember(
        self, texts: Sequence[str], like: Item, replaces: Collection[int] = ()
    ) -> tuple[list[int], list[Record]]:
        """Remember texts, with everything else as in `like`. Returns their ids, and the records to journal."""
        _check_texts(texts)
        _check_names({"person": like.person, "speaker": like.speaker, "session": like.session})
        if not 0 <= like.importance <= 1:
            raise InvalidPayload(
                f"importance {like.importance} is out of range", hint="write a number from 0 to 1"
            )
        for source in like.sources:
            self._check_id(source)
        if not like.person and (corrected := self._whose(replaces)):
            like = msgspec.structs.replace(like, person=corrected)
        ids: list[int] = []
        put: dict[int, Item] = {}
        seen: dict[bytes, int] = {}
        for text in texts:
            digest = _digest(like, text)
            known = seen.get(digest) or self._same.get(digest)
            if known is None:
                known = self.last_id + len(seen) + 1
                put[known] = msgspec.structs.replace(like, id=known, text=text)
                seen[digest] = known
            elif known in self.items:
                item = self.items[known]
                importance, pinned = max(item.importance, like.importance), item.pinned or like.pinned
                if (importance, pinned) != (item.importance, item.pinned):
                    put[known] = msgspec.structs.replace(item, importance=importance, pinned=pinned)
            ids.append(known)
        for old in self._newest(replaces, ids):
            put[old.id] = msgspec.structs.replace(old, replaced_by=ids[0])
        records: list[Record] = []
        if seen:
            added = [put[id] for id in seen.values()]
            records += self._make_room(added, kept={*ids, *put})
        if put:
            records.append(ItemsRecord(list(put.values())))
        return ids, records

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

    def _make_room(self, added: Sequence[Item], kept: Collection[int]) -> list[Record]:
        """The record that forgets items, if these would not fit."""
        new_bytes = sum(_size(item) for item in added)
        over = len(self.items) + len(added) - ITEMS_MAX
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

    def decide_relate(self, relation: Relation) -> tuple[int, list[Record]]:
        parts = {"subject": relation.subject, "relation": relation.relation, "object": relation.object}
        _check_names(parts)
        if empty := [name for name, text in parts.items() if not text.strip()]:
            raise InvalidPayload(f"the {empty[0]} of a relation is empty", hint="such as Ada, lives in, Oslo")
        if relation.source:
            self._check_id(relation.source)
        if (known := self._statements.get(_statement(relation))) is not None:
            return known, []
        for thing in {relation.subject.casefold(), relation.object.casefold()}:
            if self._degrees[thing] >= RELATIONS_OF_ONE_MAX:
                raise MemoryFull(
                    f"{thing[:80]!r} has {RELATIONS_OF_ONE_MAX} relations, the limit",
                    hint="relate more specific things",
                )
        if len(self.relations) >= RELATIONS_MAX:
            raise MemoryFull(f"the memory has {RELATIONS_MAX} relations, the limit")
        added = msgspec.structs.replace(relation, id=self.last_id + 1)
        return added.id, [RelationRecord(added)]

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
        if not item.replaced_by:
            self._same[_digest(item, item.text)] = item.id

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
        digest = _digest(item, item.text)
        if self._same.get(digest) == item.id:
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


def _worth(item: Item) -> tuple[bool, float, int]:
    return not item.replaced_by, item.importance, item.id


def _size(item: Item) -> int:
    return len(item.text.encode())


def _digest(item: Item, text: str) -> bytes:
    words = " ".join(unicodedata.normalize("NFC", text).casefold().split()).rstrip(" .")
    return blake2b("\0".join((item.person, item.speaker, words)).encode(), digest_size=16).digest()


def _statement(relation: Relation) -> tuple[str, str, str]:
    return relation.subject.casefold(), relation.relation.casefold(), relation.object.casefold()


def _check_texts(texts: Sequence[str]) -> None:
    if not 0 < len(texts) <= TEXTS_MAX:
        raise InvalidPayload(f"invalid number of texts: {len(texts)}", hint=f"pass 1 to {TEXTS_MAX}")
    for text in texts:
        if not text.strip():
            raise InvalidPayload("a text is empty: there is nothing to remember")
        size_bytes = len(text.encode("utf-8", "replace"))
        if size_bytes > TEXT_BYTES_MAX:
            raise InvalidPayload(
                f"text too long: {size_bytes} bytes, limit {TEXT_BYTES_MAX}",
                hint="split it into paragraphs, which are found one by one, and pass them together",
            )


def _check_names(names: Mapping[str, str]) -> None:
    for what, name in names.items():
        if len(name) > NAME_CHARS_MAX:
            raise InvalidPayload(f"the {what} has {len(name)} characters; the limit is {NAME_CHARS_MAX}")
