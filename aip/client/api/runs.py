"""The operations on runs and their transcripts, on services and on schedules."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ...errors import NotFound, Unavailable, UsageError
from ..interface import is_kept_by_default, whoami
from . import privacy
from .operation import OPERATE_RUNS, VIEW_RUNS, Page, Right, operation

if TYPE_CHECKING:
    from ...orchestration.stored_runs.transcript_reader import TranscriptReader
    from ...results.platform import ScheduleView
    from ...results.rehearsals import RehearsalCase
    from ...results.runs import RetryEffects, RunRow, RunView, TaskDetail
    from ...results.transcripts import TranscriptPage, TranscriptView
    from .session import Session

RUN = {"run_id": "run"}
VIEW_WORK = Right("", "viewer", also=("reader",))
LISTED_MAX = 10_000  # The most runs in one response of a gateway.
JOURNAL_WAIT_S = 10.0  # The longest that a reader waits for the journal of a run that was just submitted.


class RunOperations:
    @operation("GET /runs", VIEW_RUNS, owners=("only",), defaults={"limit": LISTED_MAX})
    async def runs(
        self: Session,
        only: Callable[[str], bool] | None = None,
        *,
        state: str = "",
        search: str = "",
        by: str = "",
        since_s: float | None = None,
        until_s: float | None = None,
        waits: bool = False,
        before: str = "",
        limit: int | None = None,
    ) -> list[RunRow]:
        """Return a summary of each run, newest first.

        Args:
            only: A function that selects runs by their ids. A gateway refuses this.
            state: Only runs in this state, or in one of several: `failed,killed`.
            search: Only runs with this text in their id, plan, person or error.
            by: Only runs of this person.
            since_s: Only runs that were accepted at this Unix time or later.
            until_s: Only runs that were accepted before this time.
            waits: Only runs that wait for a person.
            before: The last run of the previous page.
            limit: The maximum number of rows. A gateway returns 10,000 by default.
        """
        from ...orchestration.stored_runs.index import RunFilter
        from ...orchestration.stored_runs.listing import run_list

        wanted = RunFilter(frozenset(filter(None, state.split(","))), search, by, since_s, until_s, waits)
        if (wanted, before, limit, self.project) == (RunFilter(), "", None, None):
            return await self.blocking(lambda: self.platform._runs.runs(only or (lambda _: True)))
        most = sys.maxsize // 2 if limit is None else limit
        rows, total = await self.blocking(
            lambda: run_list(self.platform).page(wanted, most, before, self.project)
        )
        return Page((row for row in rows if only is None or only(row["run"])), total)

    @operation("GET /runs/{run}", VIEW_RUNS, wire=RUN)
    async def run(self: Session, run_id: str) -> RunView:
        """Return the complete view of a run: its state, tasks, pending approvals and spending. Raises `NotFound`."""
        return await with_run(self, run_id, lambda: self.platform._runs.run(run_id))

    @operation("GET /runs/{run}/files", VIEW_RUNS, wire=RUN)
    async def files(self: Session, run_id: str) -> dict[str, str]:
        """Return the files that the run's tasks have produced so far, as a map from file name to text."""
        return await with_run(self, run_id, lambda: self.platform._runs.files(run_id))

    @operation("GET /runs/{run}/tasks/{task}", VIEW_RUNS, wire=RUN)
    async def task(self: Session, run_id: str, task: str, unit: int | None = None) -> TaskDetail:
        """Return a task's attempts, the source code at its error, and its input and output.

        Args:
            task: The task's name in the plan.
            unit: Selects one item of a `for_each` task, or one vote of a voting task, by number. Default: the first that failed.
        """
        return await with_journal(self, run_id, lambda: self.platform._runs.task(run_id, task, unit))

    @operation("POST /runs/{run}/cancel", OPERATE_RUNS, wire=RUN, owners=("by",))
    async def cancel(self: Session, run_id: str, reason: str = "", by: str = "") -> None:
        """Cancel a run, and stop its agents."""
        await _act(self, run_id, "cancel", by, reason=reason)

    @operation("POST /runs/{run}/pause", OPERATE_RUNS, wire=RUN, owners=("by",))
    async def pause(self: Session, run_id: str, by: str = "") -> None:
        """Pause a run: it starts no new work, but running attempts finish."""
        await _act(self, run_id, "pause", by)

    @operation(
        "POST /runs/{run}/resume",
        OPERATE_RUNS,
        wire=RUN,
        owners=("by", "current_code"),
        problems=("refused.turn",),
    )
    async def resume(
        self: Session,
        run_id: str,
        budget: dict[str, int] | None = None,
        by: str = "",
        *,
        current_code: bool = False,
    ) -> None:
        """Continue a paused run.

        Args:
            budget: New limits by unit, such as `{"usd_micro": 5_000_000}`. Other units keep theirs.
            current_code: Let the agents use the code that is in the plan's folder now. A gateway refuses this.
        """
        if self.caller and budget:
            await self.own_run(run_id)
            self.caller.may_raise(budget)
        await _act(self, run_id, "resume", by, current_code=current_code, budget=budget or {})

    @operation(
        "POST /runs/{run}/approve",
        OPERATE_RUNS,
        wire=RUN,
        defaults={"approve": True},
        owners=("by", "role"),
        problems=("refused.turn",),
    )
    async def decide(
        self: Session,
        run_id: str,
        task: str,
        approve: bool,
        by: str = "",
        comment: str = "",
        role: str = "",
        *,
        answer: Any = None,
    ) -> None:
        """Approve or deny a run's approval gate, or answer an agent's question.

        Args:
            task: The name of the waiting task, as listed in the run's `gates`.
            role: The project role of `by`, the person who decides. By default the role is looked up.
        """
        decision = {"approve": approve, "comment": comment, "answer": answer}
        await _act(self, run_id, "decide", by, task=task, role=role or self.role, **decision)

    @operation("GET /runs/{run}/tasks/{task}/effects", OPERATE_RUNS, wire=RUN)
    async def retry_effects(
        self: Session, run_id: str, task: str, *, all: bool = False, fresh: bool = False
    ) -> RetryEffects:
        """Preview a `retry` with these arguments: list the task's past effects that it may repeat. This changes nothing.

        Args:
            task: The task's name in the plan.
            all: Include the finished items of a `for_each`, as `retry` does with `all`.
            fresh: List the effects for a retry with `fresh`, which discards the recorded steps.
        """
        from ..retry_effects import retry_effects

        return await with_run(
            self, run_id, lambda: retry_effects(self.home, run_id, task, all=all, fresh=fresh)
        )

    @operation(
        "POST /runs/{run}/retry",
        OPERATE_RUNS,
        wire=RUN,
        owners=("by",),
        under="effects",
        problems=("refused.turn", "refused.quota"),
    )
    async def retry(
        self: Session,
        run_id: str,
        task: str,
        by: str = "",
        *,
        all: bool = False,
        current_code: bool = False,
        fresh: bool = False,
        keep: bool = False,
        items: Sequence[int] | None = None,
        dry_run: bool = False,
    ) -> RetryEffects:
        """Run a task again, with all tasks that depend on it.

        Returns the recorded effects that the retry reuses. It repeats them only with `fresh`.

        Args:
            task: The task's name in the plan.
            all: Run every item of a `for_each` again. Without it only unfinished items run, or every item if all have finished.
            current_code: Let the agents use the code that is in the plan's folder now. Through a gateway, only the
                platform's owner may do this.
            fresh: Discard the recorded steps and repeat the effects, even for work that failed with `steps.diverged`.
                With `items`, the task's other items keep their records.
            keep: Reuse the task's recorded steps, idempotency keys and approvals, so that it repeats no effect.
            items: The indices of the items to run again. Items that have never ended go on too, and the others stay as they are.
            dry_run: Only return what the retry would do.

        Raises:
            UsageError: The task has not ended, or `keep` is impossible (see `why_not_kept` in `retry_effects`).
        """
        if keep and fresh:
            raise UsageError(
                "a retry cannot both reuse the task's recorded steps and discard them",
                hint="pass `keep` or `fresh`, but not both",
            )
        if items is not None and (all or not items):
            raise UsageError("a selection needs at least one item, and excludes `all`")
        if current_code and self.caller and (self.person, self.role, self.tenant) != (whoami(), "admin", ""):
            raise Unavailable(
                "only the platform's owner may retry with `current_code`", hint="submit the plan again"
            )
        from aip.actors.records.run_spec import read_spec

        from ...orchestration.machine.retry_scope import item_ranges
        from ..retry_effects import retry_effects

        selected = sorted(set(items or ()))
        effects = await with_run(
            self, run_id, lambda: retry_effects(self.home, run_id, task, all=all, fresh=fresh, items=selected)
        )
        if dry_run:
            return effects
        await self.check_stored()
        keep = keep or is_kept_by_default(effects, fresh)
        if unprotected := effects.get("unprotected"):
            raise UsageError(
                f"interrupted items outside the selection would go on, and may repeat their effects: {item_ranges(unprotected)}",
                hint="if they may, select them too, and retry with --fresh",
            )
        if keep and effects["why_not_kept"]:
            scope = f" --items {item_ranges(selected)}" if selected else " --all" * all
            hint = f"`aip retry {run_id}/{task}{scope} --fresh` starts anew, and repeats the effects"
            for name, other in (await self.perform(RunOperations.run, run_id))["tasks"].items():
                if name != task and name.endswith(".compensate") and other["state"] == "failed":
                    hint = f"first finish the undoing: `aip retry {run_id}/{name}`"
            raise UsageError(
                f"the retry cannot keep the records of the task's steps and effects: {effects['why_not_kept']}",
                hint=hint,
            )
        how = {"all": all, "fresh": fresh, "keep": keep, "items": selected}
        before = await self.blocking(read_spec, self.home, run_id)
        await _act(self, run_id, "retry", by, current_code=current_code, task=task, **how)
        if current_code:
            effects["has_new_code"] = (
                await self.blocking(read_spec, self.home, run_id)
            ).pools != before.pools
        return effects

    @operation("GET /runs/{run}/rehearsal", VIEW_RUNS, wire=RUN)
    async def rehearsal_cases(self: Session, run_id: str) -> list[RehearsalCase]:
        """Return the cases of a rehearsal, with the outcomes recorded so far."""
        from ..deployment.rehearsal import cases_of

        viewer, counts = privacy.viewer_of(self), self.caller.rehearses if self.caller else lambda _: False
        return await with_run(self, run_id, lambda: list(cases_of(self.home, run_id, viewer, counts)))

    @operation("GET /transcripts", VIEW_WORK)
    async def transcripts(
        self: Session,
        *,
        run: str = "",
        task: str = "",
        agent: str = "",
        limit: int = 50,
        before: str = "",
        search: str = "",
        rating: str = "",
        state: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        message: str = "",
    ) -> TranscriptPage:
        """Return a page of transcript summaries, latest first, under the key `transcripts`.

        Args:
            run: Only transcripts of the run with this id.
            task: Only transcripts of the task with this name.
            agent: Only transcripts of `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            limit: The maximum number of rows.
            before: The `next` of the previous page; it is None on the last page.
            search: Words to find in prompts, answers, errors or tool calls.
            rating: Only the turns that were rated `good`, or `bad`.
            state: Only work that is `running`, `waiting`, `interrupted`, `succeeded`, `failed` or `tool_failed`.
            person: Only the work for this person.
            since_s: Only work that last changed at or after this Unix time.
            until_s: Only work that began up to this time.
            message: Only the transcripts of this message, or this turn of a conversation.
        """
        work: dict[str, Any] = {
            "run": run,
            "task": task,
            "agent": agent,
            "message": message,
            "person": person,
        }
        work |= {"state": state, "search": search, "rating": rating, "since_s": since_s, "until_s": until_s}
        page = await read_transcripts(
            self, lambda reader: reader.transcripts(limit=limit, before=before, **work)
        )
        if self.caller and (search or rating) and privacy.reads_users_of(self.caller):
            await self.blocking(self.record, [privacy.search(self.caller, len(page["transcripts"]))])
        return page

    @operation("GET /transcripts/{id}", VIEW_WORK)
    async def transcript(self: Session, id: str, *, whole: bool = False) -> TranscriptView:
        """Return the attempts and steps of a piece of work.

        Args:
            id: The `id` of a row of `transcripts`.
            whole: Return each model request in full. By default a request shows only what was added since the previous one.
        """
        return await read_transcripts(self, lambda reader: reader.transcript(id, whole=whole))

    @operation("DELETE /services/{service}/states", Right("runs", "admin"), under="states")
    async def forget_service(self: Session, service: str, *, project: str = "", dry_run: bool = False) -> int:
        """Delete the states and the records of effects that an ended service has left, and return the number of states.

        Raises `NotFound` if it has left none, and `UsageError` while it runs. Through a gateway, this needs an admin's key.

        Args:
            service: The name of its plan.
            project: Its project, if that is not your own.
            dry_run: Only count the states.
        """
        tenant = self.tenant_named(project)
        return await self.get(self.clients.shard.forget_service(tenant, service, self.person, dry_run))

    @operation("GET /schedules", VIEW_RUNS)
    async def schedules(self: Session) -> list[ScheduleView]:
        """List all schedules with their next run times (docs/reference/plans.md)."""
        return await self.get(self.clients.orchestrator.schedules(self.project))


async def with_run[T](session: Session, run: str, work: Callable[[], T]) -> T:
    """Do blocking `work` on a run of the session's project. Raises `NotFound`."""
    await session.own_run(run)
    return await session.blocking(work)


async def with_journal[T](session: Session, run: str, work: Callable[[], T]) -> T:
    """Like `with_run`, for `work` that reads the journal. A run gets that a moment after it was submitted."""
    from aip.actors.records.run_spec import folder, read_spec

    from ...orchestration.views.stored_journal import events_in
    from ..local_runs import STARTING_POLL_S

    def when_journaled() -> T:
        with suppress(NotFound):
            return work()
        read_spec(session.home, run)  # This call raises `NotFound` for an unknown run.
        deadline = time.monotonic() + JOURNAL_WAIT_S
        while not events_in(folder(session.home, run)) and time.monotonic() < deadline:
            time.sleep(STARTING_POLL_S)
        return work()

    return await with_run(session, run, when_journaled)


async def _act(session: Session, run: str, verb: str, by: str, **details: Any) -> None:
    await with_run(session, run, lambda: session.platform._act(run, verb, by or session.person, **details))


async def read_transcripts[T](session: Session, read: Callable[[TranscriptReader], T]) -> T:
    """Return the result of `read`, after the audit log has each conversation of another person that it has opened."""
    from ...orchestration.stored_runs.transcripts import transcript_reader

    def audited() -> T:
        reader = transcript_reader(session.home, privacy.viewer_of(session, with_users=True))
        result = read(reader)
        if (caller := session.caller) and reader.opened:
            session.record(
                [privacy.reading(caller, work.person, transcript=work.id) for work in reader.opened]
            )
        return result

    return await session.blocking(audited)
