"""The parent's side of child runs. A run has a child run for each task or item that names another plan (`plan: ./other.yaml`).

A child is an ordinary run: the orchestrator accepts it, and it has its own journal. Its id is derived from the parent's id and
the task's idempotency key, so every attempt under that key finds the same child.

    an attempt finds            and
    no child                    submits one, or fails if retention may have removed it
    the child that it began     waits for it, as after a crash of the parent
    an earlier attempt's child  resumes it (`family.py`), and waits for it

An earlier child that has made no effect is replaced by a new one if the attempt has other inputs or an edited plan. So is a
child whose effects are all undone, if it would skip one because of its key. Any other child that has made effects is never
replaced, so an attempt with other inputs fails.

A child goes on when its attempt times out and another follows. Otherwise the end of the attempt cancels the child, and the
parent's clean-up task waits until the child has cleaned up. A kill order on the parent also stops the child.

The parent's task pays for the child. The child may spend the task's remaining budget, minus the amounts lent to the task's
other children, and minus what the children that it replaces have spent.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

import msgspec

from aip.base.shield import shield
from aip.errors import AgentFailed, AIPError, NotFound, UsageError
from aip.governance.kill.fence import Lineage
from aip.migrations.plans import stored_plan
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.run_children import CHILD_STARTED, ENDED_CHILD
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.machine.run_tasks import ACTIVE, DELAYED, DONE
from aip.orchestration.stored_runs import has_begun, last_view
from aip.results.runs import RunView
from aip.runtime import codec
from aip.runtime.guard.sessions import PLAN_SETTING, declared_data
from aip.runtime.journal.disk_space import with_room

from ..clients.run import RunClient
from ..guard.plan_rules import with_outer_rules
from ..records.made_effects import has_made_effects
from ..records.run_spec import RunSpec, child_id, child_numbers, read_spec
from .attempted_run import AttemptedRun
from .family import IS_ALL_UNDONE, ask_relative
from .shared import Shared
from .sub_run import (
    AWAY_S,
    LentBudgets,
    after_tasks,
    child_spec,
    inherited_session,
    outcome,
    outputs_of,
    priority_of,
    stored_view,
)

VIEW_WAIT_S = 0.02  # A run stores its last view a moment after it has shown its end.


class ChildRuns:
    def __init__(self, active: AttemptedRun, shared: Shared) -> None:
        self._active = active
        self._shared = shared
        self._lent = LentBudgets()
        # The submissions and resumptions under way, by idempotency key. They outlast an attempt that is cancelled.
        self._beginning: dict[str, asyncio.Task[str | AIPError]] = {}
        self._charging: dict[str, int] = {}  # The lease of the last attempt that has charged each child.

    async def run(self, start: msg.StartRun, spent: dict[str, int]) -> bytes:
        """Run the child to its end, and return its encoded outputs or raise its error. Its cost is added to `spent`."""
        active = self._active
        generation = active.machine.run.tasks[start.task].generation
        if active.accounts.has_budget:
            active.accounts.begin(active.machine.run.tasks[start.task])
        await self._until_begun(start)
        if start.cancels:
            return await self._clean_up(start, spent)
        try:
            beginning = self._beginning[start.idempotency_key] = active.task(self._begin_or_fail(start))
            child = await shield(beginning)
            if isinstance(child, AIPError):
                raise child
            view = await self._wait(start, child)
            await self._take_turn_to_charge(start, child)
        except asyncio.CancelledError:
            # If this process is exiting, the run's next process waits for the child. A kill order stops the child itself.
            if not active.driver.closed and active.kill_order() is None:
                active.task(self._cancel_unless_retried(start, generation))
            raise
        except AIPError:
            self._lent.give_back(start.budget_account, start.idempotency_key)
            raise
        self._charge(start, child, view, spent)
        outputs = codec.encode(outputs_of(view, child))
        active.driver.submit(msg.AgentFound(start.attempt, start.lease, child))
        return outputs

    async def _take_turn_to_charge(self, start: msg.StartRun, child: str) -> None:
        """Wait until the run knows what another attempt has charged for `child`, since tasks with one key share a child."""
        while self._charging.get(child) in self._active.machine.run.in_flight:  # noqa: ASYNC110 - its end has no event here
            await asyncio.sleep(VIEW_WAIT_S)
        in_flight = self._active.machine.run.in_flight
        self._charging = {other: lease for other, lease in self._charging.items() if lease in in_flight}
        self._charging[child] = start.lease

    async def _until_begun(self, start: msg.StartRun) -> None:
        while (earlier := self._beginning.get(start.idempotency_key)) is not None:
            await asyncio.wait([earlier])

    def _latest(self, start: msg.StartRun) -> tuple[int, str]:
        """Return the number and the id of the latest child under the attempt's key, or (0, "") if there is none."""
        return max(self._children(start).items(), default=(0, ""))

    def _children(self, start: msg.StartRun) -> dict[int, str]:
        """Return the ids of the stored children under the attempt's key, by their numbers."""
        run, key = self._active.run, start.idempotency_key
        task = self._active.machine.run.tasks[start.cancels or start.task]
        numbers = child_numbers(self._active.site.home, run, key, task.spec.retry.attempts)
        return {number: child_id(run, f"{key}#{number}") for number in numbers}

    def _balance(self, start: msg.StartRun, child: str) -> Counter[str]:
        """Return what the children before `child` have spent, minus all that the task has paid for them and for `child`.

        A child that is replaced after a time-out has not been charged. Its cost is charged with that of its successor.
        """
        balance, charged = Counter[str](), self._active.machine.run.children.charged
        balance.subtract(charged.get(child, {}))
        for other in set(self._children(start).values()) - {child}:
            if view := stored_view(self._active.site.home, other):
                balance.update(view["spend"]["spent"])
                balance.subtract(charged.get(other, {}))
        return balance

    # Beginning

    async def _begin_or_fail(self, start: msg.StartRun) -> str | AIPError:
        """Return the id of the attempt's child, which is at work or has ended, or else the error that prevents this."""
        try:
            return await self._begin(start)
        except AIPError as error:
            error.details[CHILD_STARTED] = bool(self._latest(start)[0])
            return error
        finally:
            del self._beginning[start.idempotency_key]

    async def _begin(self, start: msg.StartRun) -> str:
        active, home = self._active, self._active.site.home
        number, child = self._latest(start)
        is_own = not start.round and number >= start.number
        if child:
            await self._refuse_other_work(start, number, child, is_own)
        if not (child and has_begun(home, child)):
            if start.may_be_removed:
                raise NotFound(
                    f"the child run of {start.task} has been removed, so it cannot go on without repeating its effects",
                    hint=f"`aip retry {active.run}/{start.task} --fresh` starts anew, and repeats them",
                )
            return await self._submit(start, number or start.number)
        if is_own:
            if not await self._has_ended(child):
                self._lend(start, child)
            return child
        stored = await asyncio.to_thread(read_spec, home, child)
        wanted, is_automatic = self._spec(start, number), start.number > 1
        has_other_inputs = codec.decode(stored.inputs) != codec.decode(wanted.inputs)
        if has_other_inputs or (start.resumes and stored.plan_source != wanted.plan_source):
            if not await asyncio.to_thread(has_made_effects, home, child):
                await self._cancel(child)
                # The child may have begun an effect before the cancellation reached it.
                if not await asyncio.to_thread(has_made_effects, home, child):
                    while not await self._has_ended(child):  # noqa: ASYNC110 - its stored view has its cost
                        await asyncio.sleep(VIEW_WAIT_S)
                    return await self._submit(start, max(number + 1, start.number))
                is_automatic = False
            if has_other_inputs:
                raise UsageError(
                    f"the child run {child} has made effects with other inputs than {start.task} has now, so it cannot go on",
                    hint="give the task the same `with` in each attempt; "
                    f"`aip retry {active.run}/{start.task} --fresh` starts anew, and repeats the effects",
                )
        if start.resumes:
            try:
                await self._resume(start, child, is_automatic)
            except UsageError as error:
                if not error.details.get(IS_ALL_UNDONE):
                    raise
                return await self._submit(start, max(number + 1, start.number))
        elif not await self._has_ended(child):
            self._lend(start, child)
        return child

    async def _refuse_other_work(self, start: msg.StartRun, number: int, child: str, is_own: bool) -> None:
        """Raise `UsageError` if another task or item has started `child` under the same key, for other work.

        `is_own` says that the child has this attempt's number, so no earlier attempt explains other inputs.
        """
        if self._active.machine.run.tasks[start.task].spec.idempotency_key is None:
            return
        try:
            stored = await asyncio.to_thread(read_spec, self._active.site.home, child)
        except NotFound:  # A crash has cut off the child's submission.
            return
        wanted = self._spec(start, number)
        has_other_plan = bool(stored.plan and wanted.plan) and stored.plan != wanted.plan
        if has_other_plan or (is_own and codec.decode(stored.inputs) != codec.decode(wanted.inputs)):
            raise UsageError(
                f"the key of {start.task} belongs to the child run {child}, which has "
                + ("another plan" if has_other_plan else "other inputs"),
                hint="give each task and item an `idempotency_key` of its own, or none",
            )

    async def _has_ended(self, child: str) -> bool:
        view = await asyncio.to_thread(last_view, self._active.site.home, child)
        return view is not None and view["state"] in ENDED

    def _lend(self, start: msg.StartRun, child: str) -> dict[str, int]:
        if not start.budget:
            return {}
        template = self._active.spec.plans[start.plan]
        wanted = stored_plan(template.plan_source, template.plan_file).limits.budget
        owed = +self._balance(start, child)
        left = {unit: amount - owed[unit] for unit, amount in start.budget.items()}
        return self._lent.lend(start.budget_account, start.idempotency_key, left, wanted)

    def _spec(self, start: msg.StartRun, number: int) -> RunSpec:
        active = self._active
        spec = child_spec(active.spec, start.plan, f"{start.idempotency_key}#{number}", start.arguments)
        return msgspec.structs.replace(spec, untrusted=active.plan.labels.get(PLAN_SETTING, ""))

    def _pass_labels(self, start: msg.StartRun, child: str) -> None:
        """Give `child` the data labels that this run has seen, and those that the messages of its task would carry."""
        run, labels = self._active.run, self._active.policy.labels
        labels.pass_on(run, child)
        labels.pass_on(inherited_session(run), inherited_session(child))
        labels.add_to(inherited_session(child), declared_data(start.labels))

    async def _submit(self, start: msg.StartRun, number: int) -> str:
        active = self._active
        spec = with_outer_rules(active.site.home, self._spec(start, number))
        task = active.machine.run.tasks[start.task]
        spec = msgspec.structs.replace(
            spec,
            budget=self._lend(start, spec.run),
            after_tasks=after_tasks(active.spec, task),
            priority=priority_of(active.spec, task),
        )
        self._pass_labels(start, spec.run)

        async def submit() -> None:
            await self._shared.gate.until_open()
            # Record the parent of the child run, so that a kill order on this run also stops the child.
            with contextlib.closing(Lineage(active.site.fence / "lineage", active.name)) as lineage:
                lineage.record_spawn(f"run/{active.run}", f"run/{spec.run}")
            await self._shared.orchestrator.submit(spec)

        await with_room(submit)
        return spec.run

    async def _resume(self, start: msg.StartRun, child: str, is_automatic: bool) -> None:
        active = self._active
        paid = -self._balance(start, child)
        budget = {unit: amount + paid[unit] for unit, amount in self._lend(start, child).items()}
        self._pass_labels(start, child)
        attempt, resume = f"{start.attempt}#{start.round}", RunClient(active.peers, child).resume_child
        while not await ask_relative(
            self._shared, child, "retry", lambda: resume(attempt, budget, is_automatic)
        ):
            await outcome(active.peers, active.site.home, child)

    # Waiting

    async def _wait(self, start: msg.StartRun, child: str) -> RunView:
        active, name, lease = self._active, start.attempt, start.lease
        active.driver.submit(msg.AttemptProgress(name, lease, f"run {child}", None))

        def on_waiting(is_waiting: bool, reason: str) -> None:
            text = f"run {child}: {reason}" if is_waiting and reason else f"run {child}"
            active.driver.submit(msg.AttemptProgress(name, lease, text, None))
            active.driver.submit(msg.Waiting(name, lease, is_waiting))

        return await outcome(active.peers, active.site.home, child, on_waiting)

    def _charge(self, start: msg.StartRun, child: str, view: RunView, spent: dict[str, int]) -> None:
        """Take over the data labels of an ended child, and the part of its spending that no earlier attempt has charged."""
        active, account = self._active, start.budget_account
        self._lent.give_back(account, start.idempotency_key)
        active.policy.labels.pass_on(child, active.run)
        new = dict(Counter(view["spend"]["spent"]) + self._balance(start, child))
        if active.accounts.has_budget:
            active.ledger.charge(account, child, new)
            new = active.ledger.newly_spent(account)
        spent.update(new)

    # Cancelling

    async def _cancel_unless_retried(self, start: msg.StartRun, generation: int) -> None:
        """Cancel the child of an attempt that was cut off, as soon as no further attempt can take it over."""

        def phase() -> int | None:
            task = self._active.machine.run.tasks.get(start.task)
            if task is None or task.units is None or task.generation != generation:
                return None
            is_over = task.state.terminal or self._active.machine.run.ending is not None
            return (
                None if is_over and task.units.phases[start.unit] != DONE else task.units.phases[start.unit]
            )

        await self._until_begun(start)
        while phase() == DELAYED:  # noqa: ASYNC110 - the pause before a retry has no event in this process
            await asyncio.sleep(AWAY_S)
        if phase() not in (ACTIVE, DONE) and start.task in self._active.machine.run.tasks:
            with contextlib.suppress(AIPError):  # The clean-up task at the run's end tries again.
                if child := self._latest(start)[1]:
                    await self._cancel(child)
            if phase() != ACTIVE:
                self._lent.give_back(start.budget_account, start.idempotency_key)

    async def _cancel(self, child: str) -> RunView:
        """Cancel a child, and return its final view once it has cleaned up."""
        active = self._active
        if not await self._has_ended(child):
            act, by = RunClient(active.peers, child).act, f"run/{active.run}"
            with contextlib.suppress(UsageError):  # The child is already ending.
                await ask_relative(
                    self._shared, child, "cancel", lambda: act("cancel", by, reason="its task has ended")
                )
        return await outcome(active.peers, active.site.home, child)

    async def _clean_up(self, start: msg.StartRun, spent: dict[str, int]) -> bytes:
        """Cancel the child of an interrupted task, and return its encoded id, which is "" if it was never submitted."""
        if child := self._latest(start)[1]:
            self._active.driver.submit(msg.AttemptProgress(start.attempt, start.lease, f"run {child}", None))
            view = await self._cancel(child)
            self._charge(start, child, view, spent)
            if (error := view["error"]) and (left := error["details"].get("not_undone")):
                failure = AgentFailed(
                    f"the child run {child} could not undo {', '.join(left)}",
                    hint=f"see `aip status {child}`",
                )
                failure.details[ENDED_CHILD] = child
                raise failure
        return codec.encode(child)
