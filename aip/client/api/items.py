"""The operations on the items of a run's `for_each`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from .operation import VIEW_RUNS, Requester, operation, procedure
from .runs import RUN, with_journal

if TYPE_CHECKING:
    from ...results.runs import Exported, ItemPage
    from .session import Session


class ItemOperations:
    @operation("GET /runs/{run}/items", VIEW_RUNS, wire=RUN)
    async def items(
        self: Session,
        run_id: str,
        task: str = "",
        *,
        state: str = "",
        cause: str = "",
        search: str = "",
        start: int = 0,
        limit: int = 100,
    ) -> ItemPage:
        """Return a page of the items of a `for_each`, each with its input, state, result, error, time and cost.

        The run may still be under way.

        Args:
            task: The task's name. It may be left out if the run has one task with a `for_each`.
            state: Only items in this state, or in one of several: `failed,interrupted`.
            cause: Only items whose error has this code, or a code below it: `model` covers `model.failed`.
            search: Only items with all these words in their input, result or error.
            start: The lowest index. For the following page, pass this page's `next`.
            limit: The most rows, up to 1,000. A page of large values has fewer.
        """
        wanted = {"state": state, "cause": cause, "search": search}
        return await with_journal(
            self, run_id, lambda: self.platform._runs.items(run_id, task, start=start, limit=limit, **wanted)
        )

    @procedure
    async def export_items(
        self: Requester,
        run_id: str,
        to: str | Path,
        task: str = "",
        *,
        state: str = "",
        cause: str = "",
        search: str = "",
    ) -> Exported:
        """Write the `items` that fit these filters to a file on this machine, with a column for each key of inputs and results.

        Args:
            to: A file whose name ends in `.csv`, `.jsonl`, `.xlsx` or `.parquet`. The last two need the extra `tables`.
        """
        from ..item_table import PAGE_ROWS, table_file

        wanted = {"state": state, "cause": cause, "search": search}
        with table_file(Path(to)) as (table, file):
            while (start := table.next) is not None:
                page = await self.perform(
                    ItemOperations.items, run_id, task, start=start, limit=PAGE_ROWS, **wanted
                )
                await self.blocking(table.add, page)
            return await self.blocking(table.write, file, str(to))
