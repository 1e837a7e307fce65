"""Turns the rows that applications have written in their own transactions into durable messages.

Each row is submitted under an idempotency key, and deleted after the broker has committed it. So it starts once. A row that the
platform refuses is never dropped, since its transaction has committed: it stays, and is tried again at growing intervals.

A kill order keeps the order of each sender's rows to one recipient, which form a *line*. Once it has refused a row, the later
rows of that line wait without being submitted, until all such rows are read again in their order.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from aip.base.ids import escaped, is_channel, project_of, unversioned
from aip.consensus.postgres import inbox
from aip.errors import AIPError, Killed, PlatformUnavailable
from aip.governance.kill import Fence
from aip.messaging.states import Line
from aip.runtime import codec
from aip.runtime.guard.credential import LOCAL, OWNER_ROLE, Claims
from aip.runtime.guard.restore_record import last_restore
from aip.runtime.new_message import MADE_UP, NewMessage
from aip.storage import stores

from ..clients.client_cell import ClientCell, OnDemandCell
from ..ipc.platform_keys import credentials_of
from ..records.name_resolution import resolve
from ..records.platform import PlatformRecord
from ..records.running import sockets_of
from .machine import Machine, log

# A row that a kill order refuses is tried this often, so that it follows the lift soon.
KILLED_PAUSE_S_MAX = 5.0
LEAVE_WITHIN_S = 0.05


class SentRows:
    def __init__(self, machine: Machine, token: str, record: PlatformRecord) -> None:
        def make() -> ClientCell:
            home, name = record.home, f"client-{os.getpid()}-{os.urandom(3).hex()}"
            fence = Fence(stores.KILL.at(home))
            return ClientCell(sockets_of(record), name, fence, record.in_force, credentials_of(home))

        self._connection, self._token, self._home = machine.connection, token, record.home
        self._machine = machine
        self._cell = OnDemandCell(make)
        # The refusals of the lines that wait for a kill order. A new holder finds all rows due, so it needs no earlier ones.
        self._killed: dict[Line, Killed] = {}

    async def run(self, has_rows: asyncio.Event) -> None:
        try:
            while await has_rows.wait():
                has_rows.clear()
                with suppress(PlatformUnavailable):
                    await self._take()
        finally:
            with suppress(TimeoutError):  # The platform has stopped, so it takes no last audit entries.
                await asyncio.wait_for(self._cell.leave(0.0), LEAVE_WITHIN_S)

    async def _take(self) -> None:
        """Submit all rows that are due. Raises `PlatformUnavailable`, after which the rows are still there."""
        if self._killed and await inbox.wake_together(self._connection, Killed.code):
            self._killed.clear()
        # A newer release asks for the platform before it writes a row, so this order of questions leaves its rows to it.
        while (
            rows := await inbox.read(self._connection, inbox.MESSAGE)
        ) and not await self._machine.is_asked():
            async with self._cell as cell:
                types = await cell.registry.types()
                refused = await self._submit(cell, {row.id: self._message(cell, types, row) for row in rows})
                done = {row.id for row in rows} - {*refused}
                await self._connection.persist(partial(inbox.delete, self._connection, done, self._token))
                for code in {why.code for why in refused.values()}:
                    ids = [id for id, why in refused.items() if why.code == code]
                    pause_s_max = (KILLED_PAUSE_S_MAX,) if code == Killed.code else ()
                    for id in await self._connection.persist(
                        partial(inbox.postpone, self._connection, ids, code, *pause_s_max)
                    ):
                        log.error(
                            "a message that was sent in a transaction waits as row %d of `aip database inbox`: %s",
                            id,
                            refused[id],
                        )
                        cell.note("message.waits_in_inbox", f"inbox/{id}", {"error": code})

    async def _submit(
        self, cell: ClientCell, messages: dict[int, NewMessage | AIPError]
    ) -> dict[int, AIPError]:
        """Submit the messages of rows, and return the refusals by row. Raises `PlatformUnavailable`."""
        lines = {
            id: (new.sender, unversioned(new.recipient))
            for id, new in messages.items()
            if isinstance(new, NewMessage)
        }
        firsts = {line: id for id, line in reversed(lines.items())}.values()
        refused: dict[int, AIPError] = {}
        # The first row of each line goes ahead, since an order may be lifted between two messages of one batch.
        for ids in sorted(firsts), sorted(messages.keys() - firsts):
            batch = (self._killed.get(lines.get(id, ("", "")), messages[id]) for id in ids)
            for id, answer in zip(ids, await cell.broker.submit_all(batch), strict=True):
                if isinstance(answer, PlatformUnavailable):
                    raise answer
                if isinstance(answer, AIPError):
                    refused[id] = answer
                if isinstance(answer, Killed) and id in lines:
                    self._killed[lines[id]] = answer
        return refused

    def _message(self, cell: ClientCell, types: Any, row: inbox.Row) -> NewMessage | AIPError:
        try:
            if (restore := last_restore(self._home)).holds(row.written_at_s):
                raise restore.error()  # The holder whose commits were lost may have taken this row.
            content = inbox.opened(self._connection.database, inbox.MESSAGE, row)
            sent = msgspec.msgpack.decode(content, type=inbox.Sent)
            kind, _, key = sent.target.partition("/")
            is_whole = is_channel(sent.target) or "@" in kind or not key
            address = escaped(sent.target) if is_whole else resolve(escaped(sent.target), types)
            tenant = project_of(address)
            return cell.new_message(
                address,
                codec.decode_exact(sent.payload),
                sent.capability,
                by=sent.by,
                person=Claims(sent.by, (OWNER_ROLE,), (LOCAL,), project=tenant) if tenant else None,
                tenant=tenant,
                key=sent.key or MADE_UP + sent.id,
                id=sent.id,
                shares_key=True,
            )
        except AIPError as error:
            return error
