"""Stores a memory on disk: its contents in a journal, with an in-memory search index.

    AIP_HOME/memory/PROJECT/KEY/     the journal of `memory/KEY`

Guarantees
  - What was acknowledged is on disk, and survives kill -9 and a power cut.
  - The next `recall` finds what was remembered, and nothing that was forgotten or replaced.
  - After `erase` and `forget` no byte of what they forgot is in the folder. Items that a full memory evicts leave the disk
    when the memory is passivated, or with the next snapshot.
  - A memory without contents has no folder.

The index is rebuilt from the contents at every start, and never saved. Facts have an index of their own, so that nothing that a
model writes can change how the other items rank. Each call takes a lock, because a cancelled call may still be running in its
thread.
"""

from __future__ import annotations

import gc
import os
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from heapq import nlargest
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Protocol

from ..base.ids import KEY, project_of
from ..base.system import other_spelling
from ..base.system.listing import folders_in
from ..errors import UsageError
from ..runtime.journal.disk import DiskStorage, JournalHeld
from ..runtime.journal.log import DiskFull, Journal, journal_files
from ..runtime.journal.replicated import open_journal, wait_for_majority
from ..runtime.journal.state_journal import SNAPSHOT_BYTES, replay
from ..storage import stores
from ..storage.settings import Home
from . import facts
from .contents import (
    FORM,
    RECORD_KIND,
    Contents,
    Erasure,
    ForgottenRecord,
    ItemsRecord,
    Record,
    RelationRecord,
    Said,
    encode_record,
)
from .items import FACT, Found, Item, Query, Relation

SNAPSHOT_RECORDS = 10_000  # Replaying this many records takes a fraction of a second.
HELD_WAIT_S = 5.0  # How long to wait for the journal's lock, since its previous owner may still be exiting.
HELD_AGAIN_S = 0.1


class Index(Protocol):
    """The interface of the search index, implemented by `search.MemorySearch`."""

    def add(self, items: Sequence[Item]) -> None: ...
    def remove(self, ids: Collection[int]) -> None: ...
    def relate(self, edge: Relation) -> None: ...
    def unrelate(self, id: int) -> None: ...
    def search(self, query: Query) -> list[Found]: ...
    def embed(self) -> int: ...
    def graphml(self) -> str: ...
    def relations(
        self, subject: str = "", relation: str = "", object: str = "", to: str = "", limit: int = 100
    ) -> list[Relation]: ...


def folder_of(home: Home, address: str) -> Path:
    """Return the folder of the memory at this address."""
    return memories(home, project_of(address)) / address.partition("/")[2]


def memories(home: Home, project: str) -> Path:
    """Return the folder that holds a project's memories."""
    return stores.MEMORY.at(home) / (project or "default")


def folders(home: Home, project: str) -> list[Path]:
    """Return the folders of a project's non-empty memories."""
    return [folder for folder in folders_in(memories(home, project), KEY) if journal_files(folder)]


def size_of(folder: Path) -> int:
    """Return the total size of the files under a folder, ignoring files that are deleted meanwhile."""
    size_bytes = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            size_bytes += path.stat().st_size if path.is_file() else 0
    return size_bytes


class MemoryStore:
    """A memory stored in `folder`. `index` is a factory for an empty search index."""

    def __init__(self, folder: Path, index: Callable[[], Index]) -> None:
        self._folder = folder
        self._index = index
        self._lock = threading.Lock()
        self._forgotten: list[tuple[int, int]] = []
        self._journal: Journal | None = None
        self._let_go: weakref.finalize[..., MemoryStore] | None = None
        with self._lock:
            self._load()

    def _refuse_other_spelling(self) -> None:
        """Raise `UsageError` on a case clash: on a case-insensitive disk, `memory/Ann` would read and erase `memory/ann`."""
        if other_spelling(self._folder):
            raise UsageError(
                f"this disk cannot tell the memory {self._folder.name} from one whose name differs only in case",
                hint="choose another name, or keep the data directory on a case-sensitive volume",
            )

    def _load(self) -> None:
        self._refuse_other_spelling()
        self.contents = Contents()
        self.index = self._index()
        self._facts: Index | None = None  # Most memories have no facts, and so need no second index.
        # The size of the newest snapshot, and the size of the journal records written after it.
        self._snapshot_bytes = self._behind_bytes = 0
        if self._folder.is_dir():
            self._snapshot_bytes, self._behind_bytes = replay(self._open(), self.contents)
            self._add(list(self.contents.current()))
            for relation in self.contents.relations.values():
                self.index.relate(relation)

    def _add(self, items: Sequence[Item]) -> None:
        self.index.add([item for item in items if item.speaker != FACT])
        if new := [item for item in items if item.speaker == FACT]:
            self._facts = self._facts or self._index()
            self._facts.add(new)

    def _remove(self, ids: Collection[int]) -> None:
        for index in filter(None, (self.index, self._facts)):
            index.remove(ids)

    def _open(self) -> Journal:
        if self._journal is None:
            storage = self._storage()
            # Release the folder's lock even if this store is dropped without `close`.
            self._let_go = weakref.finalize(self, storage.close)
            try:
                self._refuse_other_spelling()  # Check again: another memory may have created the folder.
                self._journal = open_journal(storage, name=self._folder.name, form=FORM)
            except BaseException:
                self._let_go()
                raise
        return self._journal

    def _storage(self) -> DiskStorage:
        until = time.monotonic() + HELD_WAIT_S
        while True:
            try:
                return DiskStorage(self._folder, holder=f"memory {self._folder.name} of {os.getpid()}")
            except JournalHeld:
                if time.monotonic() > until:
                    raise
            gc.collect()
            time.sleep(HELD_AGAIN_S)

    # Requests -------------------------------------------------------------------------------------------------------

    def remember(
        self, texts: Sequence[str], like: Item, replaces: Collection[int] = (), *, estimated: bool = False
    ) -> list[int]:
        """Store each text as an item, and return the items' ids.

        The items' other fields are copied from `like`. With `estimated`, each item's importance is estimated from its text
        instead.
        """
        with self._changing():
            ids, records = self.contents.decide_remember(texts, like, replaces, estimated=estimated)
            self._write(records)
            return ids

    def remember_rows(self, rows: Sequence[Said]) -> list[int]:
        with self._changing():
            ids, records = self.contents.decide_rows(rows)
            self._write(records)
            return ids

    def recall(self, query: Query) -> list[tuple[Item, Found]]:
        with self._lock:
            hits, known = (self._search(index, query) for index in (self.index, self._facts))
            return facts.with_facts(hits, known, self.contents, query.limit)

    def _search(self, index: Index | None, query: Query) -> list[tuple[Item, Found]]:
        hits = [(self.contents.items.get(hit.id), hit) for hit in (index.search(query) if index else ())]
        return [(item, hit) for item, hit in hits if item is not None]

    def known_facts(self, query: Query) -> list[Item]:
        """Return the person's facts that match `query` best. The newest fill the rest, as "I moved" matches no address."""
        with self._lock:
            known = {item.id: item for item, _ in self._search(self._facts, query)}
            known |= {fact.id: fact for fact in reversed([*facts.current_facts(self.contents, query.person)])}
            return list(known.values())[: query.limit]

    def remember_facts(
        self, new: Sequence[facts.NewFact], id: int, reply: int, session: str, labels: Collection[str]
    ) -> list[int]:
        with self._changing():
            ids, records = facts.decide_facts(self.contents, new, id, reply, session, labels)
            self._write(records)
            return ids

    def erase_session(self, session: str) -> int:
        """Erase what was said in a session, with the facts made of it. Returns the number of deleted entries."""
        with self._changing():
            count = self._forget(facts.decide_forget_session(self.contents, session))
            if self._journal is not None and self.contents.has_forgotten:
                self._compact(self._journal)
            return count

    def embed(self) -> int:
        """Embed one batch of items, and return how many still lack a vector."""
        with self._lock:
            return self.index.embed() + (self._facts.embed() if self._facts else 0)

    def relate(self, relation: Relation) -> int:
        return self.relate_rows([relation])[0]

    def relate_rows(self, relations: Sequence[Relation]) -> list[int]:
        with self._changing():
            ids, records = self.contents.decide_relations(relations)
            self._write(records)
            return ids

    def relations(self, subject: str, relation: str, object: str, to: str, limit: int) -> list[Relation]:
        with self._lock:
            return self.index.relations(subject, relation, object, to, limit)

    def all_relations(self, after: int, limit: int) -> list[Relation]:
        """Return up to `limit` relations with ids greater than `after`, in id order."""
        with self._lock:
            later = (edge for edge in self.contents.relations.values() if edge.id > after)
            return list(islice(later, limit))

    def graphml(self) -> str:
        with self._lock:
            return self.index.graphml()

    def forget(self, ids: Collection[int]) -> int:
        """Delete items and relations, and everything derived from them. Returns the number deleted."""
        with self._changing():
            count = self._forget(self.contents.decide_forget(facts.with_grounds(self.contents, set(ids))))
            if self._journal is not None and self.contents.has_forgotten:
                with suppress(DiskFull):  # The items are already deleted, and `close` retries the compaction.
                    self._compact(self._journal)
            return count

    def erase(self, person: str, name: str = "", *, dry_run: bool = False) -> Erasure:
        """Erase a person's data, leaving no byte of it on disk. A retry completes a failed erasure.

        `name` is this memory's name. If the memory belongs to the person, its entire folder is deleted.
        """
        with self._changing():
            erasure = self.contents.decide_erase(person, name)
            if dry_run:
                return erasure
            if erasure.is_whole:
                self._clear()
                self._forgotten += [
                    (0, int(entry.at_s)) for entry in nlargest(1, erasure.gone, attrgetter("at_s"))
                ]
                return erasure
            if erasure.gone:
                self._forget([ForgottenRecord([entry.id for entry in erasure.gone])])
            if self._journal is not None:
                self._compact(self._journal)
            return erasure

    def take_forgotten(self) -> list[tuple[int, int]]:
        """Return a mark for each entry that was forgotten or erased since the last call: its id, and when it was first said.

        The id alone would not do, since a restored memory gives its backup's unused ids to other entries. The id 0 stands for all
        entries up to that time.
        """
        with self._lock:
            marks, self._forgotten = self._forgotten, []
        return marks

    def erase_marked(self, marks: Collection[tuple[int, int]]) -> int:
        """Erase the entries with these marks of `take_forgotten`, in a restored memory. Returns the number deleted."""
        with self._changing():
            contents, ids = self.contents, {id for id, at_s in marks if at_s in self._times_of(id)}
            for until_s in (at_s for id, at_s in marks if not id):
                ids.update(
                    id for id in (*contents.items, *contents.relations) if self._times_of(id)[0] <= until_s
                )
            count = self._forget(contents.decide_forget(ids))
            if self._journal is not None and contents.has_forgotten:
                self._compact(self._journal)
            return count

    def read(self, choose: Callable[[Contents], list[Item]]) -> list[Item]:
        """Call `choose` on the contents while holding the lock, and return the items that it selects."""
        with self._lock:
            return choose(self.contents)

    def close(self) -> None:
        with self._lock:
            try:
                if self._journal is not None and self.contents.has_forgotten:
                    self._compact(self._journal)
            finally:
                self._end()

    def reopen(self) -> None:
        """Reload the memory from disk after a journal failure."""
        with self._lock:
            self._end()
            self._load()

    # Journal --------------------------------------------------------------------------------------------------------

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Hold the lock while the `with` block changes the memory. Then wait until most replicas have stored the change.

        A retried request writes nothing. It still waits, because the write of its first attempt may not be replicated yet.
        """
        with self._lock:
            yield
        wait_for_majority()

    def _forget(self, records: list[Record]) -> int:
        ids = [id for record in records if isinstance(record, ForgottenRecord) for id in record.ids]
        marks = [(id, self._times_of(id)[0]) for id in ids]
        self._write(records)
        self._forgotten += marks
        return len(ids)

    def _times_of(self, id: int) -> list[int]:
        """Return the seconds at which an item or a relation was said, oldest first, or none if it does not exist."""
        if item := self.contents.items.get(id):
            return [int(at_s) for at_s, _ in item.times]
        return [int(relation.at_s)] if (relation := self.contents.relations.get(id)) else []

    def _write(self, records: Sequence[Record]) -> None:
        if not records:
            return
        journal = self._open()
        encoded = [encode_record(record) for record in records]
        journal.append_many((RECORD_KIND, data) for data in encoded)
        self._behind_bytes += sum(map(len, encoded))
        journal.sync()
        for record in records:
            self._apply(record)
        is_large = self._behind_bytes >= max(SNAPSHOT_BYTES, self._snapshot_bytes)
        if is_large or journal.last_index - journal.snapshot_index >= SNAPSHOT_RECORDS:
            with suppress(DiskFull):  # The journal has the data, so the snapshot can wait for a later write.
                # If data was deleted, compact instead: an ordinary snapshot would leave that data in an older snapshot file.
                if self.contents.has_forgotten:
                    self._compact(journal)
                else:
                    self._store(journal.snapshot)

    def _apply(self, record: Record) -> None:
        self.contents.fold(record)
        match record:
            case ItemsRecord():
                self._remove([item.id for item in record.items])
                self._add([item for item in record.items if not item.replaced_by])
            case RelationRecord():
                self.index.relate(record.relation)
            case ForgottenRecord():
                self._remove(record.ids)
                for id in record.ids:
                    self.index.unrelate(id)

    def _clear(self) -> None:
        self._end()
        self._refuse_other_spelling()
        if self._folder.is_dir():
            shutil.rmtree(self._folder)
        self._load()

    def _compact(self, journal: Journal) -> None:
        self._store(journal.compact)
        self.contents.has_forgotten = False

    def _store(self, write: Callable[[bytes], None]) -> None:
        write(data := self.contents.snapshot())
        self._snapshot_bytes, self._behind_bytes = len(data), 0

    def _end(self) -> None:
        if self._journal is not None and self._let_go is not None:
            self._let_go()
            self._journal = None
