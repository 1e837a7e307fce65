"""The bank's ledger, stored in a journal in the data directory."""

from __future__ import annotations

from aip.economy.bank import FORM, Books, Written, folder
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal

from ..base.process import Process


class StoredBooks(Books):
    def __init__(self, bank: Process) -> None:
        super().__init__()
        storage = DiskStorage(folder(bank.site.home), holder=f"{bank.name}#{bank.generation}")
        self.journal = StateJournal(storage, self, form=FORM, start_task=bank.task, may_block=True)

    def write(self, written: list[Written]) -> None:
        self.journal.append(*written)
        for kind, payload in written:
            self.fold(kind, payload)

    async def commit(self, written: list[Written]) -> None:
        """Write the records and wait until they are on disk."""
        self.write(written)
        await self.journal.durable()
