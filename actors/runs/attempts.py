"""Executes a run's attempts in its process (`run.py`): agent calls and child runs, and the requests that they send back."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from dataclasses import replace
from typing import Any

import msgspec

from aip.base.ids import PLAN_RULES, UNDOABLE
from aip.errors import (
    AIPError,
    Cancelled,
    ErrorRecord,
    InputNeeded,
    Sleeping,
    UsageError,
    from_record,
    plain,
    to_record,
)
from aip.governance.policy.approval import refuse_unanswerable
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.added_tasks import added_specs, not_yet_added
from aip.orchestration.machine.decision import grants_for
from aip.orchestration.machine.run_events import UNPLACED
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import MESSAGES_CLEAN_UP, Attempt
from aip.orchestration.parse import check
from aip.orchestration.parse.plan_file import added_source
from aip.orchestration.parse.problem import invalid
from aip.orchestration.plan import TaskSpec
from aip.runtime import codec
from aip.runtime.delivery.calls import UNSENT, Listener
from aip.runtime.delivery.router import Overtaken
from aip.runtime.envelope import WAITED_S_MAX, causes_label
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.credential import NOBODY, Credential, CredentialInvalid, is_named
from aip.runtime.guard.question import encode_answers, questions_in
from aip.runtime.guard.sessions import with_data
from aip.runtime.new_message import AFTER_TASKS, PRIORITY, SCHEDULED_AT
from aip.runtime.waits import CANCEL, DIVERGED

from ..clients.resolver import RegistryResolver
from ..clients.run import RunClient
from ..guard.plan_rules import current_label
from ..guard.principal import names_of
from ..ipc.request import handles
from ..records.run_spec import RunSpec
from .attempted_run import AttemptedRun
from .child_runs import ChildRuns
from .full_disk import across_full_disk
from .service_end import check_handled, end_messages
from .shared import Shared
from .sub_run import after_tasks, inherited_session, priority_of

INPUT_CHARS_MAX = 2_000  # The maximum number of characters of an attempt's input that its error includes.


class RunAttempts:
    """Executes the run state machine's commands to start attempts, and reports their outcomes back to it."""

    def __init__(self, active: AttemptedRun, shared: Shared) -> None:
        self._active = active
        self._shared = shared
        self._children = ChildRuns(active, shared)
        self._resolver = RegistryResolver(active.peers, active.rng)

    async def perform(self, command: msg.Dispatch | msg.StartRun) -> None:
        if isinstance(command, msg.StartRun):
            await self._run_child(command)
        elif command.task == MESSAGES_CLEAN_UP and command.cancels is None:
            await self._end_messages(command)
        else:
            await self._call_agent(command)

    def is_unplaced(self, attempt: Attempt) -> bool:
        """Return whether no cell owns the agent of this attempt, as while a node starts for it."""
        address = self._active.agents.of(attempt.agent, attempt.replica) if attempt.agent else attempt.found
        return "/" in address and self._shared.placement.locate(address) is None

    async def _end_messages(self, dispatch: msg.Dispatch) -> None:
        active = self._active
        name, lease = dispatch.attempt, dispatch.lease
        since_s = active.machine.run.tasks[dispatch.task].started_at_s or 0.0
        try:
            await end_messages(
                active.peers, active.run, since_s, lambda text: self._listener(dispatch)(None, text)
            )
        except AIPError as failed:
            active.driver.submit(msg.Failed(name, lease, to_record(failed)))
        else:
            active.driver.submit(msg.Succeeded(name, lease, codec.encode(None)))

    async def _call_agent(self, dispatch: msg.Dispatch) -> None:
        active = self._active
        lease, name, sent = dispatch.lease, dispatch.attempt, list[str]()
        try:
            await check_handled(
                active.peers, active.site.home, active.spec, active.machine.run, dispatch.task
            )
            if active.needs_cells and active.machine.run.tasks[dispatch.task].spec.heartbeat_s is None:
                with contextlib.suppress(TimeoutError):  # Wait at most a tenth of the attempt's time.
                    async with asyncio.timeout(
                        dispatch.deadline_s and (dispatch.deadline_s - time.time()) / 10
                    ):
                        await active.until_cells()
            await self._shared.gate.until_open()
            value = await active.values.stored(
                await across_full_disk(self._shared.gate, lambda: self._send(dispatch, sent))
            )
        except asyncio.CancelledError as cancelled:
            is_unsent = not sent or (len(sent) == 1 and vars(cancelled).get(UNSENT))
            details: dict[str, Any] = {UNPLACED: True} if is_unsent else {}
            error = to_record(Cancelled(f"attempt {name} was cancelled", **details))
            active.driver.submit(msg.Failed(name, lease, error, active.accounts.spent_by(dispatch)))
        except AIPError as failed:
            active.check_kill_order()
            if failed.code == DIVERGED and active.hold_for_release(failed.message):
                # The task keeps its records and its retries, as sleeping work does.
                failed = Sleeping(failed.message, until_s=time.time())
            failed = refuse_unanswerable(
                failed, active.run, active.people.has_anybody, active.people.owner_stands_in
            )
            active.driver.submit(
                msg.Failed(name, lease, _with_input(failed, dispatch), active.accounts.spent_by(dispatch))
            )
        else:
            active.driver.submit(msg.Succeeded(name, lease, value, active.accounts.spent_by(dispatch)))

    async def _run_child(self, start: msg.StartRun) -> None:
        active = self._active
        lease, name = start.lease, start.attempt
        spent: dict[str, int] = {}
        try:
            await check_handled(active.peers, active.site.home, active.spec, active.machine.run, start.task)
            value = await active.values.stored(await self._children.run(start, spent))
        except asyncio.CancelledError:
            error = to_record(Cancelled(f"attempt {name} was cancelled"))
            active.driver.submit(msg.Failed(name, lease, error, {}))
        except AIPError as failed:
            active.check_kill_order()
            active.driver.submit(msg.Failed(name, lease, _with_input(failed, start), spent))
        else:
            active.driver.submit(msg.Succeeded(name, lease, value, spent))

    async def _send(self, dispatch: msg.Dispatch, sent: list[str]) -> bytes:
        """Call the attempt's agent, and add the id of each message to `sent`."""
        active = self._active
        capability = dispatch.capability or ""
        address = await self._address(dispatch, capability)
        if dispatch.agent is None:
            active.driver.submit(msg.AgentFound(dispatch.attempt, dispatch.lease, address))
        timeout_s = (
            active.site.limits.call_timeout_s * 60
            if dispatch.deadline_s is None
            else dispatch.deadline_s - time.time()
        )
        task = active.machine.run.tasks[dispatch.task]
        is_limited = active.accounts.has_budget or any(other.spec.budget for other in task.lineage())
        account = active.accounts.begin(task) if is_limited else ""
        fields: dict[str, Any] = {"answers": encode_answers(dispatch.answers)} if dispatch.answers else {}
        ends_at = time.time() + timeout_s
        if dispatch.deadline_s is None:
            ends_at = fields["deadline_max"] = ends_at + WAITED_S_MAX
        of_task, attempt = dispatch.cancels or (dispatch.task, dispatch.attempt)
        labels = dispatch.labels
        if active.spec.parent:
            labels = with_data(labels, active.policy.labels.store.seen(inherited_session(active.run)))
        if not active.spec.rehearsal:  # A release may have changed the rules since the run's start.
            rules = current_label(active.site.home, active.run)
            labels = {**labels, PLAN_RULES: rules} if rules or PLAN_RULES in labels else labels
        run, credential = active.run, active.people.credential(ends_at, task.spec.may)
        authority = Authority(active.spec.project, credential, run, account, run, tuple(labels.items()))
        is_later = not dispatch.cancels and (task.needs or task.adder or active.spec.after_tasks)
        envelope = active.cell.request(
            f"run/{active.run}",
            active.next_sequence(),
            address,
            capability,
            dispatch.arguments if dispatch.arguments is not None else {},
            timeout_s=timeout_s,
            idempotency_key=dispatch.idempotency_key,
            **authority.fields(
                ("task", of_task),
                ("attempt", attempt),
                *causes_label(active.spec.causes),
                *(((AFTER_TASKS, after_tasks(active.spec, task)),) if is_later else ()),
                *(((PRIORITY, priority),) if (priority := priority_of(active.spec, task)) else ()),
                *(((UNDOABLE, of_task),) if task.spec.compensate else ()),
                *(((SCHEDULED_AT, active.spec.scheduled_at),) if active.spec.scheduled_at else ()),
                *(((CANCEL, "1"),) if dispatch.cancels else ()),
                *dispatch.approved.as_labels(),
            ),
            **fields,
        )
        sent.append(envelope.id)
        try:
            return await active.cell.follow(envelope, self._listener(dispatch)) or b"\xc0"
        except Overtaken as late:
            if late.details.get("message_id") != envelope.id:
                raise  # The overtaken message is one that the agent sent, not this attempt's.
            again = dispatch  # The agent never began the message, so resend it within this attempt.
        except InputNeeded as needed:
            # An agent can ask its caller a question, ask to use the caller's model, or ask for the caller's folders. A run
            # passes questions on to people. It has no model and no folders, so it declines those two requests.
            declined = {question.id: None for question in questions_in(needed) if question.kind != "question"}
            if not declined or declined.keys() <= dispatch.answers.keys():
                raise
            again = msgspec.structs.replace(dispatch, answers={**dispatch.answers, **declined})
        return await self._send(again, sent)

    async def _address(self, dispatch: msg.Dispatch, capability: str) -> str:
        active = self._active
        if dispatch.agent is None:
            # The run names its agents, or the first of them to start would get all the work, whatever its reputation.
            return dispatch.found or await self._resolver.resolve(
                capability, active.people.person, own=lambda: [*map(active.agents.of, active.spec.types)]
            )
        return active.agents.of(dispatch.agent, dispatch.replica)

    def _listener(self, dispatch: msg.Dispatch) -> Listener:
        active = self._active

        def report_progress(fraction: float | None, text: str) -> None:
            active.driver.submit(msg.AttemptProgress(dispatch.attempt, dispatch.lease, text, fraction))

        return report_progress

    @handles(RunClient.approved)
    async def _approved(self, attempt: str, digest: str) -> list[str]:
        run = self._active.machine.run
        known_as = (
            (flight, flight.task.cleans.attempt if flight.task.cleans else flight.id)
            for flight in run.in_flight.values()
        )
        flight = next((flight for flight, id in known_as if id == attempt), None)
        grants = [] if flight is None else grants_for(run, flight.task, flight.unit)
        return [grant.by for grant in grants if grant.digest == digest]

    @handles(RunClient.add_tasks)
    async def _add_tasks(
        self, attempt: str, tasks: dict[str, Any], may: list[list[str]], account: str
    ) -> None:
        active = self._active
        for spec in _checked_new_tasks(active.machine.run, active.spec, attempt, added_source(tasks)):
            if spec.gate is None and account.count("/") > 1:
                raise UsageError(
                    f"cannot add the task {spec.name}: it would spend outside {account}, which is this work's part of the budget",
                    hint="add tasks with a context that is not from `ctx.split`, or call the agent instead",
                )
            if spec.gate is None and may:
                tasks[spec.name]["may"] = self._narrowed(spec, [frozenset(patterns) for patterns in may])
        source = added_source(tasks)
        step = active.machine.handle(msg.AddTasks(attempt, source), time.time())
        active.driver.apply(step)
        if step.refusals:
            raise from_record(step.refusals[0].error)
        await active.driver.durable()
        active.feed.note("run.tasks_added", active.run, {"attempt": attempt, "tasks": sorted(tasks)})

    def _narrowed(self, spec: TaskSpec, may: list[frozenset[str]]) -> list[str]:
        """Return the `may` for a task that is added by work under the restrictions `may`.

        Raises `CredentialInvalid` if that work could not make the task's calls itself.
        """
        agents = spec.vote.voters if spec.vote else spec.market.bidders if spec.market else (spec.agent,)
        adder, capability = Credential(NOBODY.claims, may=tuple(may)), spec.capability or ""
        for agent in agents:
            names = names_of(self._active.agents.of(agent)) if agent else ("*",)
            if not adder.allows(names, capability, by_agent=True):
                raise CredentialInvalid(
                    f"cannot add the task {spec.name}, which asks {agent or 'any agent'} for {capability}: "
                    "the work that adds it was narrowed to other capabilities",
                    hint="name the task's agent, and add its capability to `may` of the adding task or key, or to `ctx.only(…)`",
                    reason="narrowed",
                )
        lists = [*may, frozenset(spec.may or ("*",))]
        common = {
            pattern
            for pattern in frozenset().union(*lists)
            if all(is_named(pattern, other) for other in lists)
        }
        # An empty `may` would allow everything, so it names the task's own call instead.
        return sorted(common) or [f"{agents[0]}.{capability}"]


def _with_input(error: AIPError, dispatch: msg.Dispatch | msg.StartRun) -> ErrorRecord:
    """Return the error's record, with the attempt number and the beginning of the attempt's input added."""
    error.details.update(attempt=dispatch.number, unit=dispatch.unit)
    arguments = plain(dispatch.arguments)
    text = json.dumps(arguments, ensure_ascii=False)
    error.details["input"] = arguments if len(text) <= INPUT_CHARS_MAX else f"{text[:INPUT_CHARS_MAX]}…"
    return to_record(error)


def _checked_new_tasks(run: Run, spec: RunSpec, attempt: str, source: bytes) -> list[TaskSpec]:
    """Check tasks that an agent adds against the manifests of the plan's agents, as `aip plan check` does for those of a plan.

    Return the tasks that the run does not have yet. Raises `PlanInvalid`.
    """
    adder = next((flight.task for flight in run.in_flight.values() if flight.id == attempt), None)
    fresh = None if adder is None else not_yet_added(run, adder, source)
    if adder is None or fresh is None:
        # The attempt has ended, or the tasks were already added. The state machine handles both cases.
        return []
    added = added_specs(run, adder, fresh)
    siblings = {task.name: task.spec for task in adder.added}
    tasks = {**run.plan.tasks, **siblings, adder.name: adder.spec, **added}
    if problems := check(replace(run.plan, tasks=tasks), spec.manifests()):
        raise invalid(problems)
    return list(added.values())
