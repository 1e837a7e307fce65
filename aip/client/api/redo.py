"""The operations that redo messages and tasks from a step (docs/guides/inbox.md). `redoing.py` carries them out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .operation import OPERATE_AGENTS, OPERATE_RUNS, operation

if TYPE_CHECKING:
    from ...results.messages import Redone
    from .session import Session


class RedoOperations:
    @operation("POST /messages/redo", OPERATE_AGENTS, takeover="wait")
    async def redo_messages(
        self: Session,
        step: str,
        ids: Sequence[str] = (),
        *,
        kinds: Sequence[str] = (),
        agent: str = "",
        cause: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        new_code: bool = False,
        all: bool = False,
        result: Any = None,
        reads: Sequence[str] = (),
        dry_run: bool = False,
        comment: str = "",
    ) -> Redone:
        """Redo failed and waiting messages from a recorded read, and report each. One that fails does not stop the others.

        The work asks that read and the later ones again. Its acts are kept, and it stops with `steps.diverged` where one would
        differ or be left out. Select either by `ids`, or by the filters of `inbox`, which select up to 1,000 messages that have
        the step. Without `kinds` and `cause`, they also select messages that sleep or wait for an event.

        Args:
            step: The name of a `ctx.step`, `AGENT.CAPABILITY` of a call, or a step's number. The first of that name counts.
            ids: The ids of messages, or of their rows in the inbox.
            kinds: Only the messages with a row of these kinds, such as `approval` or `failed`.
            agent: Only the messages of this agent or service, as for `inbox`.
            cause: Only the messages with this `cause`, or with one that begins with it.
            person: Only the work that is done for this person.
            since_s: Only messages that have begun to wait at or after this Unix time.
            until_s: Only messages that have begun to wait up to this time.
            new_code: Only the dead letters that new code of their service may finish.
            all: Select all messages that have the step. A request without ids and filters needs this.
            result: The step's corrected result as JSON, in place of asking it again. It holds for all selected messages.
            reads: Calls that change nothing, although their callees record no steps. They are asked again too.
            dry_run: Change nothing, and report what would be asked again.
            comment: A comment for the audit log.

        Raises:
            UsageError: The selection is empty or ambiguous. Nothing was changed.
        """
        from .inbox_rows import InboxFilter
        from .redoing import Redoing

        chosen = InboxFilter.of(ids, kinds, agent, cause, person, since_s, until_s, new_code)
        return await Redoing(self, step, result, reads, dry_run, comment).messages(chosen, all)

    @operation("POST /runs/{run}/redo", OPERATE_RUNS, wire={"run_id": "run"}, owners=("current_code",))
    async def redo_task(
        self: Session,
        run_id: str,
        task: str,
        step: str,
        *,
        result: Any = None,
        reads: Sequence[str] = (),
        current_code: bool = False,
        dry_run: bool = False,
        comment: str = "",
    ) -> Redone:
        """Redo a failed or waiting task from a recorded read, as `redo_messages` does, and report each unfinished item.

        Args:
            task: The task's name in the plan.
            step: The name of a `ctx.step`, `AGENT.CAPABILITY` of a call, or a step's number.
            result: The step's corrected result as JSON. It holds for all unfinished items.
            reads: Calls that change nothing, although their callees record no steps.
            current_code: Let a failed task use the code that is in the plan's folder now. A gateway refuses this.
            dry_run: Change nothing, and report what would be asked again.
            comment: A comment for the audit log.

        Raises:
            UsageError: The task has succeeded, cannot keep its records, or has an item that cannot be redone.
        """
        from .redoing import Redoing

        return await Redoing(self, step, result, reads, dry_run, comment).task(run_id, task, current_code)
