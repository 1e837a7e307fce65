"""Moves conversations between the broker's partitions after the number of partitions has changed.

The first partition does this before it answers any request, and the others wait for it. A file records the number of partitions
that the data is currently divided for. The steps are:

    delete that file → for each project, move messages and then batches of conversations → write the file with the new number

Each batch is durable at its target before it is removed from its source. After a crash, the next start continues the move,
using the number of partitions that is configured by then. People's files do not move.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

from aip.base.ids import PROJECT
from aip.base.system.listing import folders_in
from aip.base.system.private_file import sync_folder, write_private
from aip.messaging import webhooks
from aip.messaging.chat_log import Chat
from aip.messaging.messages import FORM, folder
from aip.messaging.partition_moves import MovableMessages, of_people
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.partitions import partition_of
from aip.storage import stores
from aip.storage.settings import Home

BATCH_BYTES = 64 * 2**20  # The limit for a batch of conversations, which stays in memory until it is stored.
CHAT_BYTES = 2_000  # The memory overhead of a conversation, apart from its turns.
LOOK_EVERY_S = 0.1


class _Journal(NamedTuple):
    messages: MovableMessages
    journal: StateJournal

    async def store(self) -> None:
        # Append a record that changes nothing, so that the new snapshot gets a higher journal index than the previous one.
        self.journal.append((webhooks.REMOVED, b""))
        await self.journal.compact()
        await self.journal.durable()


def is_balanced(home: Home, count: int) -> bool:
    try:
        return bool(json.loads(stores.BALANCED.at(home).read_bytes()) == {"partitions": count})
    except FileNotFoundError:
        return count == 1 and not stores.PARTITIONS.at(home).exists()
    except ValueError:
        return False


async def until_balanced(home: Home, count: int) -> None:
    while not is_balanced(home, count):  # noqa: ASYNC110 - another process writes the file
        await asyncio.sleep(LOOK_EVERY_S)


async def rebalance(home: Home, count: int, holder: str) -> None:
    if is_balanced(home, count):
        return
    root, record = stores.PARTITIONS.at(home), stores.BALANCED.at(home)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    record.unlink(missing_ok=True)
    sync_folder(record.parent)
    gone = root.with_name(f".{root.name}.part")
    shutil.rmtree(gone, ignore_errors=True)
    for project in sorted(
        {path.name for top in (stores.MESSAGES.at(home), root) for path in folders_in(top, PROJECT)}
    ):
        numbers = {*range(count), *(int(path.name) for path in folders_in(root / project, "[0-9]+"))}
        async with AsyncExitStack() as stack:
            journals = {
                index: _open(stack, folder(home, project, index), holder) for index in sorted(numbers)
            }
            await _move(journals, count)
        for number in numbers.difference(range(count)):
            _remove_empty(folder(home, project, number), gone)
    if count == 1:
        shutil.rmtree(root)
    else:
        write_private(record, json.dumps({"partitions": count}) + "\n", replace=True)


def _open(stack: AsyncExitStack, path: Path, holder: str) -> _Journal:
    messages = MovableMessages()
    journal = StateJournal(DiskStorage(path, holder), messages, form=FORM, takes_snapshots=False)
    stack.push_async_callback(journal.close)
    messages.freeze()
    return _Journal(messages, journal)


def _remove_empty(path: Path, gone: Path) -> None:
    """Remove the empty journal at `path`.

    It is renamed to `gone` first, since a half-deleted journal would count as damaged at the next start.
    """
    path.rename(gone)
    sync_folder(path.parent)
    shutil.rmtree(gone)


async def _move(journals: Mapping[int, _Journal], count: int) -> None:
    personal = of_people([journal.messages for journal in journals.values()])
    for number, source in journals.items():
        leaving = defaultdict[int, set[str]](set)
        for message in source.messages.kept():
            if message.id in personal and (target := partition_of(message.sender, count)) != number:
                leaving[target].add(message.id)
        for target, ids in leaving.items():
            journals[target].messages.copy_messages(source.messages, ids)
            await journals[target].store()
        if leaving:
            source.messages.remove_messages(set().union(*leaving.values()))
            await source.store()
    for number, source in journals.items():
        senders = [
            sender
            for sender in source.messages.chats.senders(float("inf"))
            if partition_of(sender, count) != number
        ]
        while batch := list(_batch(source.messages, senders)):
            for chat in batch:
                journals[partition_of(chat.sender, count)].messages.copy_chat(chat)
            for target in {partition_of(chat.sender, count) for chat in batch}:
                await journals[target].store()
            for chat in batch:
                source.messages.remove_chat(chat)
            await source.store()
        if number >= count and (source.messages.chats.followed() or source.messages.chats.expired()):
            journals[0].messages.copy_marks(source.messages)
            await journals[0].store()


def _batch(source: MovableMessages, senders: list[str]) -> Iterator[Chat]:
    """Yield about `BATCH_BYTES` of the conversations of `senders`. Pop each sender whose conversations were all yielded."""
    size_bytes = 0
    while senders:
        for head in source.chats.of(senders[-1]):
            if size_bytes >= BATCH_BYTES:
                return
            size_bytes += head.size_bytes + CHAT_BYTES
            yield source.chats.get(head.sender, head.id)
        senders.pop()
