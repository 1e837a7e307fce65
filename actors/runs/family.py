"""Answers the requests with which a parent run and its child let each other go on (`aip/orchestration/machine/run_retries.py`).

    a further attempt of the parent's task ──resume_child──► the child goes on from its failed tasks
    a person retries a task of the child ───follow_child──► the parent's failed task waits for the child again

Both requests can be repeated. A child asks its parent to follow when it is retried, and again before it leaves its process with
a success, so a crash in between loses nothing.

No person is asked, so neither request may repeat an effect. It is refused if the audit log has an effect that the run would make
again under a new key, unless a compensation has undone that effect. It is also refused if an undone effect would keep its key.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

from aip.errors import AIPError, PlatformUnavailable, UsageError
from aip.governance.projects import RunQueued
from aip.migrations.plans import stored_plan
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.retry import family
from aip.orchestration.machine.run_lifecycle import RunState, TaskState
from aip.orchestration.machine.run_retries import going_on, is_ending, unfinished_tasks
from aip.orchestration.machine.run_tasks import ACTIVE, DONE, FAILED, TaskRun
from aip.orchestration.plan import Role
from aip.orchestration.stored_runs import last_view

from ..base.process import check_sender
from ..clients.run import RunClient, run_process
from ..ipc.request import handles
from ..records.made_effects import repeated_effect, skipped_effect
from .attempted_run import AttemptedRun
from .shared import Shared

ASK_AGAIN_S = 1.0
FOLLOW_AGAIN_S_MAX = 30.0  # The longest pause between two requests to a parent that cannot follow yet.
ASKS_MAX = 5  # How often a request is sent to a run that is leaving its process, or has not got one yet.
USE_CTX_KEY = "make the effect's key with `ctx.key`, which changes after a compensation, or submit a new run"
IS_ALL_UNDONE = "is_all_undone"  # This detail of a refusal says that a new child would repeat no effect.

T = TypeVar("T")


async def ask_relative(
    shared: Shared, run: str, verb: str, request: Callable[[], Awaitable[T]], *, is_bound: bool = False
) -> T:
    """Give `run` a process for the command `verb`, and send it `request`. Wait while it is queued for room on a node.

    With `is_bound`, the run must fit its project's quota.
    """
    asks = 0
    while True:
        try:
            await shared.orchestrator.revive(run, verb, is_bound)
            return await request()
        except RunQueued:
            pass
        except PlatformUnavailable:
            if (asks := asks + 1) == ASKS_MAX:
                raise
        await asyncio.sleep(ASK_AGAIN_S)


class Family:
    def __init__(
        self,
        active: AttemptedRun,
        shared: Shared,
        command: Callable[[msg.Input], Awaitable[None]],
        answered: Callable[[], None],
    ) -> None:
        """`command` hands an input to the run's state machine, and returns when its events are durable.

        `answered` is called at the end of each request, after which an ended run may leave its process.
        """
        self._active = active
        self._shared = shared
        self._command = command
        self._answered = answered
        self._lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def _answering(self) -> AsyncIterator[None]:
        async with self._lock:
            try:
                yield
            finally:
                self._answered()

    @handles(RunClient.resume_child)
    async def _resume_child(self, attempt: str, budget: dict[str, int], is_automatic: bool) -> bool:
        active, run = self._active, self._active.machine.run
        check_sender(run_process(active.spec.parent))
        async with self._answering():
            if run.resumed_for == attempt or run.state is RunState.SUCCEEDED:
                return True
            if is_ending(run):
                return False
            if run.has_ended:
                # A person may have cancelled or denied this run since the parent's last attempt.
                if is_automatic and (run.error is None or family(run.error) is None):
                    return True
                await self._refuse_repetition(unfinished_tasks(run))
                if is_ending(run):
                    return False
            own = stored_plan(active.spec.plan_source, active.spec.plan_file).limits.budget
            limits = {unit: min(amount, own.get(unit, amount)) for unit, amount in budget.items()}
            await self._command(msg.ResumeChild(f"run/{active.spec.parent}", attempt, limits))
            active.feed.note("run.retry", active.run, {"by": f"run/{active.spec.parent}", "keep": True})
            return True

    @handles(RunClient.follow_child)
    async def _follow_child(self, child: str, key: str) -> bool:
        active, run = self._active, self._active.machine.run
        check_sender(run_process(child))
        async with self._answering():
            task = self._failed_under(key)
            if task is None or run.state in (RunState.CANCELLED, RunState.KILLED):
                return True
            if not task.state.terminal or is_ending(run):
                return False
            generation = run.generation
            await self._refuse_repetition([task.name])
            if run.generation != generation or is_ending(run):
                return False
            await self._command(msg.FollowChild(task.name, f"run/{child}"))
            active.feed.note("run.retry", active.run, {"by": f"run/{child}", "task": task.name, "keep": True})
        await self.tell_parent()
        return True

    def _failed_under(self, key: str) -> TaskRun | None:
        """Return the task that has failed or must fail, because its work under the idempotency key `key` has failed."""
        machine = self._active.machine
        for name, generation, unit in machine.run.children.by_unit:
            task = machine.run.tasks.get(name)
            if (
                task is not None
                and task.generation == generation
                and task.state not in (TaskState.SUCCEEDED, TaskState.CANCELLED)
                and task.spec.role is Role.WORK
                and task.units is not None
                and unit < task.units.count
                and task.units.phases[unit] not in (ACTIVE, DONE)
                and (task.state.terminal or task.units.phases[unit] == FAILED)
                and machine.key_of(task, unit) == key
            ):
                return task
        return None

    async def _refuse_repetition(self, tasks: Sequence[str]) -> None:
        active = self._active
        await active.driver.durable()
        event = going_on(active.machine.run, tasks, "", time.time())
        if effect := await asyncio.to_thread(repeated_effect, active.site.home, active.run, event):
            raise UsageError(
                f"run {active.run} cannot go on, since its task {effect['task']} would repeat the effect {effect['effect']}",
                hint=f"`aip retry {active.run}/{event.task} --dry-run` lists the effects, and `--fresh` repeats them",
            )
        effect, is_all_undone = await asyncio.to_thread(skipped_effect, active.site.home, active.run)
        if effect:
            raise UsageError(
                f"run {active.run} cannot go on, since its task {effect['task']} would skip the undone effect {effect['effect']}",
                hint=USE_CTX_KEY,
                **{IS_ALL_UNDONE: is_all_undone},
            )

    async def warn_of_skipped_effect(self) -> None:
        """Write to the run's log if a person's retry will skip an effect that a compensation has undone."""
        active, run = self._active, self._active.machine.run
        if any(map(run.retry_scope.is_undone, run.order)):
            effect, _ = await asyncio.to_thread(skipped_effect, active.site.home, active.run)
            if effect:
                self.warn(
                    f"a retry of {effect['task']} skips the undone effect {effect['effect']}; {USE_CTX_KEY}"
                )

    async def tell_parent(self, *, until_done: bool = False) -> None:
        """Ask the parent to follow this run, if a person has retried it. A refusal goes to the run's log and the audit log.

        The parent cannot follow while other items of its task are at work, or while it is ending. `until_done` waits for that.
        """
        active, parent = self._active, self._active.spec.parent
        if not parent or not active.machine.run.is_retried_by_hand:
            return
        key = active.spec.idempotency_key.partition("\0")[2].rpartition("#")[0]
        follow = partial(RunClient(active.peers, parent).follow_child, active.run, key)
        pause_s, is_bound = ASK_AGAIN_S, bool(active.spec.project)
        while True:
            try:
                last = await asyncio.to_thread(last_view, active.site.home, parent)
                if last is not None and last["state"] in ("succeeded", "cancelled", "killed"):
                    return
                if await ask_relative(self._shared, parent, "retry", follow, is_bound=is_bound):
                    return
            except AIPError as error:
                if not error.retryable:
                    self._report(parent, error)
                    return
            if not until_done:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, FOLLOW_AGAIN_S_MAX)

    def _report(self, parent: str, error: AIPError) -> None:
        run = self._active.run
        self._active.feed.note(
            "run.refused", parent, {"act": "retry", "code": error.code, "by": f"run/{run}"}
        )
        self.warn(f"the parent run does not go on: {error.message}; {error.hint}")

    def warn(self, text: str) -> None:
        run = self._active.run
        with contextlib.suppress(OSError):
            self._shared.logs.append(run, f"run/{run}", "", "WARNING", text, (), "")
