"""People's files: an artifact store for each person of a project, in `artifacts/people/PROJECT/HASH`.

  - A conversation's files are kept until the conversation is deleted or expires. Its turns can access no other files.
  - Files of work outside chats are kept for `KEPT_DAYS`, and longer while the person has a message that is not done.
  - A workspace outside chats is kept for `KEPT_DAYS` after its last change. A task's workspace is also kept until its run has
    ended (`workspaces.py`).
  - An unused upload is kept for an hour, and then removed by the next periodic sweep.

When a conversation is deleted, its files are released first, and then the deletion is journaled. If a crash interrupts this,
the periodic sweep removes the released files. The parsed content of files is cached only in memory.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from aip import documents
from aip.base.shield import shield
from aip.base.system.listing import folders_in
from aip.compute.workspace.steps import StepLog
from aip.documents.view import View, view_of
from aip.errors import NotFound
from aip.file import File, links_in
from aip.messaging.chat_branches import place_in
from aip.messaging.chat_log import Chat
from aip.messaging.chats import PERSON_BYTES_MAX, ChatLimit
from aip.models.input.chat_history import Exchange
from aip.orchestration.artifact import ArtifactRef, ArtifactStore
from aip.runtime.guard.conversations import HASH_CHARS
from aip.runtime.partitions import digest_of

T = TypeVar("T")

KEPT_DAYS = 30
SWEEP_EVERY_S = 6 * 3_600.0
PARSERS_MAX = 2  # The maximum number of parser processes of one project.
CACHED_SIZE_MAX = 64 * 2**20  # The limit of the view cache, in characters of text plus bytes of pictures.
CACHED_MAX = 1_000
# The minimum size of a file on disk. Each file counts at least this much against its owner's limit.
BLOCK_BYTES = 4_096
FREE_BYTES_MIN = 256 * 2**20  # This much disk space stays free for the journals.
DAY, WORK = "day-", "work-"
EARLIER = "earlier"  # The refs file that lists a person's files from before data format 31. It retains none of them.


class PeopleFiles:
    """The files of one project. A person is identified by sender name, and a `chat` by the key or address of its agent."""

    def __init__(
        self, root: Path, clock: Callable[[], float] = time.time, is_own: Callable[[str], bool] = bool
    ) -> None:
        """`is_own` tests whether a person's folder belongs to this broker partition. Other folders are never changed."""
        self._root, self._clock, self._is_own = root, clock, is_own
        self._disk = ThreadPoolExecutor(1, "files")
        self._parsers = ThreadPoolExecutor(PARSERS_MAX, "parser")
        self._views: OrderedDict[tuple[str, str, int], asyncio.Future[View]] = OrderedDict()
        self._bytes: dict[str, int] = {}  # The bytes used by each sender, cached until the next removal.
        self._swept_at = 0.0
        self._released: dict[str, dict[str, float]] = {}

    def _folder(self, sender: str) -> Path:
        return self._root / digest_of(sender)

    def store_of(self, sender: str) -> ArtifactStore | None:
        return ArtifactStore(folder) if (folder := self._folder(sender)).exists() else None

    async def _on_disk(self, work: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._disk.submit(work))

    async def put(self, sender: str, file: File, is_read: bool) -> None:
        """Store a file for the person `sender`. `is_read` means that a model will read the file.

        Raise `ChatLimit` at the person's storage limit, and `Unreadable` if `is_read` is set and the file cannot be parsed.
        """
        if is_read and (problem := (await self.view(sender, file)).problem):
            raise documents.Unreadable(problem)
        await self.put_objects(sender, [file.data])

    async def check_readable(self, sender: str, chat: str, prompt: str) -> None:
        """Raise `Unreadable` or `NotFound` if a file that the prompt adds to the chat is unreadable or missing."""
        store = self.store_of(sender)
        held = store.held_by(_mark(chat)) if store and chat else set()
        for link in links_in(prompt):
            if link.sha256 not in held:
                view = await self.view(sender, await self.get(sender, link.link))
                if view.problem:
                    raise documents.Unreadable(view.problem)

    async def put_objects(self, sender: str, objects: Sequence[bytes]) -> list[ArtifactRef]:
        """Store objects for a person. Raise `ChatLimit` if that would exceed their storage limit."""

        def write() -> list[ArtifactRef]:
            store = ArtifactStore(self._folder(sender), free_bytes_min=FREE_BYTES_MIN)
            if sender not in self._bytes:
                _earlier_files(store)
            used = self._bytes.get(sender) or sum(max(ref.size_bytes, BLOCK_BYTES) for ref in store.objects())
            new = (ref for ref in set(map(ArtifactRef.of, objects)) if not store.has(ref))
            used += sum(max(ref.size_bytes, BLOCK_BYTES) for ref in new)
            if used > PERSON_BYTES_MAX:
                raise ChatLimit(f"your files have reached the limit of {PERSON_BYTES_MAX >> 30} GiB")
            refs, self._bytes[sender] = store.put_all(objects), used
            return refs

        return await self._on_disk(write)

    def missing(self, sender: str, text: str) -> list[File]:
        """Return the file links in `text` whose files are missing from the store of the person `sender`."""
        store = self.store_of(sender) if (links := links_in(text)) else None
        return [link for link in links if not (store and store.renew(link.sha256))]

    def hold(self, sender: str, chat: str, texts: Iterable[str], trunk: str = "") -> None:
        """Protect the files linked in `texts` from removal, on behalf of the conversation `chat`, if any.

        If `chat` is a fork, `trunk` names the original conversation. All files of `trunk` are then protected for `chat` too.
        """
        wanted = {link.sha256 for text in texts for link in links_in(text)}
        if (wanted or trunk) and (store := self.store_of(sender)):
            holder = _mark(chat) if chat else f"{DAY}{int(self._clock() // 86_400)}"
            wanted |= store.held_by(_mark(trunk)) if trunk else set()
            if new := list(filter(store.renew, wanted - store.held_by(holder))):
                store.hold(holder, (ArtifactRef(sha256, 0) for sha256 in new))

    def fork_workspace(self, trunk: Chat, given: Sequence[Exchange], chat: str, turn: str) -> None:
        """Copy the workspace of the conversation `trunk` to the turn `turn` of its new fork, `chat`.

        The copy shows the workspace as it was at the end of the history `given`. Call `hold` first, which retains the files.
        """
        if (store := self.store_of(trunk.sender)) and (notes := store.notes_of(_mark(trunk.key))):
            branch = [trunk.turns[at].id for at in trunk.branch(place_in(trunk, given).after)]
            if record := StepLog.of(notes).open(branch, "")[0]:
                store.hold(_mark(chat), (), f"{turn} fork {record}")

    def holds_any(self, sender: str, chat: str) -> bool:
        return bool((store := self.store_of(sender)) and store.held_by(_mark(chat)))

    async def get(self, sender: str, link: str, chat: str = "") -> File:
        """Return a linked file. Raise `NotFound` if it is missing or belongs to another person or conversation."""

        def read() -> File:
            store, links = self.store_of(sender), links_in(link)
            if store and links and (not chat or links[0].sha256 in store.held_by(_mark(chat))):
                with suppress(NotFound):
                    return File(links[0].name, store.read(links[0].sha256))
            raise no_file(links[0].name if links else link[:80])

        return await self._on_disk(read)

    async def view(self, sender: str, file: File, page: int = 0) -> View:
        key, views = (sender, file.link, page), self._views
        if key not in views:
            views[key] = asyncio.wrap_future(self._parsers.submit(self._parse, sender, file, page))
        views.move_to_end(key)
        if (future := views[key]).done():
            return future.result()
        try:
            return await shield(future)
        finally:
            # A failure is not cached, since a busy machine may have caused it.
            if not future.done() or future.exception() or future.result().problem:
                views.pop(key, None)
            sizes = {
                name: view.result().size
                for name, view in views.items()
                if view.done() and not view.exception()
            }
            while len(sizes) > CACHED_MAX or sum(sizes.values()) > CACHED_SIZE_MAX:
                del views[oldest := next(iter(sizes))], sizes[oldest]

    def _parse(self, sender: str, file: File, page: int) -> View:
        def is_earlier() -> bool:
            return bool((store := self.store_of(sender)) and file.sha256 in _earlier_files(store))

        return view_of(file.data, file.name, page, self._disk.submit(is_earlier).result())

    def release(self, chat: Chat) -> None:
        """Stop retaining a conversation's files, so that `erase_released` can remove them."""
        if (store := self.store_of(chat.sender)) and (held := store.held_by(_mark(chat.key))):
            self._released.setdefault(chat.sender, {}).update(dict.fromkeys(held, time.time()))
            store.release(_mark(chat.key))

    async def erase_released(self) -> None:
        released, self._released = self._released, {}

        def erase() -> None:
            for sender, files in released.items():
                self._bytes.pop(sender, None)
                if store := self.store_of(sender):
                    for sha256 in set(files).difference(*map(store.held_by, store.holders())):
                        with suppress(FileNotFoundError):
                            store.discard(sha256, files[sha256])

        if released:
            self._forget(*released)
            await self._on_disk(erase)

    async def erase(self, sender: str) -> None:
        """Remove all files of a person."""
        if not self._is_own(digest_of(sender)):
            return
        self._forget(sender)
        with suppress(FileNotFoundError):
            await self._on_disk(lambda: shutil.rmtree(self._folder(sender)))
        self._bytes.pop(sender, None)

    def _forget(self, *senders: str) -> None:
        for key in [key for key in self._views if key[0] in senders]:
            del self._views[key]

    @property
    def is_sweep_due(self) -> bool:
        return self._clock() >= self._swept_at + SWEEP_EVERY_S and self._root.exists()

    async def sweep(self, busy: Callable[[], Iterable[str]], has_ended: Callable[[str], bool] = bool) -> None:
        """Remove expired and unreferenced files. `busy` returns the people whose unfinished work still needs their files."""
        if not self.is_sweep_due:
            return
        self._swept_at = self._clock()
        in_use, now = set(map(self._folder, busy())), self._clock()

        def sweep(folder: Path) -> None:
            store = ArtifactStore(folder)
            for holder in () if folder in in_use else store.holders():
                day = holder.removeprefix(DAY)
                if holder.startswith(DAY) and day.isdecimal() and int(day) + KEPT_DAYS < now // 86_400:
                    store.release(holder)
                is_old = holder.startswith(WORK) and store.held_at_s(holder) + KEPT_DAYS * 86_400 < now
                if is_old and ("." not in holder or has_ended(holder.partition(".")[2])):
                    store.release(holder)
            store.collect(now)
            # The digest of a removed file must not outlast it.
            if (kept := list(filter(store.touched_s, listed := _earlier_files(store)))) != listed:
                store.release(EARLIER)
                store.hold(EARLIER, (), " ".join([EARLIER, *kept]))

        for folder in await self._on_disk(lambda: folders_in(self._root, "[0-9a-f]+")):
            if self._is_own(folder.name):
                await self._on_disk(partial(sweep, folder))
        self._bytes.clear()


def _earlier_files(store: ArtifactStore) -> list[str]:
    """Return the digests of the files that may be in an undeclared encoding (`aip/migrations/stored_text.py`).

    The first call lists them, so it must come before anything is added to the store. Call it only in the disk's thread.
    """
    if not (notes := store.notes_of(EARLIER)):
        notes = [" ".join([EARLIER, *(stored.sha256 for stored in store.objects())])]
        store.hold(EARLIER, (), notes[0])
    return notes[0].split()[1:]


def no_file(name: str) -> NotFound:
    return NotFound(f"there is no file {name!r} here", hint="attach it again")


def _mark(chat: str) -> str:
    return chat[-HASH_CHARS:]
