"""`PublishedPlan`: an agent that represents a published plan. Each call to the agent starts a run of the plan.

A published plan is an agent type, like a deployed class (`aip/client/deployment/publish.py` declares it). So every client that
can call agents can start its runs: as a tool of an MCP client, through `/v1`, or from the command line. The plan is checked and
its code is packed when it is published.

    if the caller                      then the run
    waits                              reports its progress
    cancels, or exits                  is cancelled
    has set a deadline, which passes   continues, and the error names the run
    repeats an idempotency key         is reused, and no second run starts
    waits only briefly (MCP clients)   continues; the answer names the run, so that the caller can wait again (`long_runs.py`)

**Questions.** A run may need an approval, or one of its agents may ask a question (`aip/runtime/guard/question.py`). The call
then returns that question, while the run continues. The caller answers by repeating the call with the answer. Callers decide
with their own permissions. A caller may lack permission, or decline to answer. The run then waits for `aip approve`, and the
call waits for the run. Between a question and its answer, no call is in progress. So a caller can exit at that point without
cancelling the run.

The run counts against the quota of the default project. Its messages are sent on behalf of the person who called. Only clients
can call a published plan. A run started by an agent would escape that agent's budget and the limits of its credential. Within a
plan, use a task with `plan:` instead, which obeys both the budget and those limits.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import random
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

import msgspec
from pydantic import BaseModel, ConfigDict

from aip.agent import Agent, Context
from aip.base.formats.json_schema import violations
from aip.base.ids import RUN, council_of, new_id, plain_type
from aip.base.shield import shield
from aip.errors import (
    AIPError,
    DeadlineExceeded,
    InputDeclined,
    InvalidPayload,
    NotFound,
    Refused,
    UsageError,
    UserError,
)
from aip.governance.projects import Role
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.protocols.mcp.long_runs import WAIT, Wait
from aip.results.runs import GateView, RunView, TaskView
from aip.runtime.envelope import work_ids
from aip.runtime.guard.approvers import excluded_from_gate, is_owner, may_decide
from aip.runtime.guard.transitions import is_decidable
from aip.runtime.guard.waiting import of_gate
from aip.storage import stores
from aip.storage.settings import Home

from .clients.orchestrator import OrchestratorClient
from .clients.run import RunClient
from .ipc.peers import Peers
from .ipc.platform_keys import credentials_of
from .records.run_spec import RunSpec, Submitter, read_spec, renamed
from .records.running import find, sockets_of
from .runs.sub_run import outputs_of, run_inputs, views

CLIENT = "client/"  # The address prefix of senders that are not agents.
# A call stops waiting for its run this long before the caller's deadline. That leaves time to tell the caller the id of the
# unfinished run.
REASON_S = 0.2
PROGRESS_EVERY_S = 0.25  # The pause between progress reports, which are meant for people.
RUNNING_SHOWN_MAX = 3  # The maximum number of task names in a progress message.
ACT_S = 10.0  # The timeout for a command to a run, including a restart of its process.
APPROVE = "approve"
DECISION = {"type": "string", "enum": [APPROVE, "deny"]}

_encode = msgspec.msgpack.Encoder().encode


class PublishedPlanConfig(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    template: str  # The id of the stored `RunSpec` from which each run of this plan is built.
    folder: str  # The base folder for relative paths in the arguments.
    manifest: dict[str, Any]


def templates(home: Home) -> Home:
    """Return a `Home` for the folder that stores the run specifications of published plans."""
    return Home(stores.PUBLISHED.at(home))


class PublishedPlan(Agent):
    """Runs a published plan for each call."""

    Config = PublishedPlanConfig
    config: PublishedPlanConfig
    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def on_start(self, ctx: Context) -> None:
        self._home = Home.find()
        record = find(self._home)
        assert record is not None  # This process is part of the running platform.
        self._peers = Peers(sockets_of(record))
        self._is_leaving = False

    async def on_stop(self, ctx: Context) -> None:
        self._is_leaving = True
        self._peers.close()

    def describe(self) -> Mapping[str, Any]:
        return self.config.manifest

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        spec = self.config.manifest["capabilities"].get(capability)
        if spec is None:
            return await super().handle(capability, arguments, ctx)
        if not ctx.sender.startswith(CLIENT):
            raise UsageError(
                f"{capability} is a published plan, which agents cannot call",
                hint="run it as a task of your plan: `plan: ./other.yaml`",
            )
        wait = _wait_in(arguments.pop(WAIT, None))
        if wait.run:
            submitted = asyncio.ensure_future(asyncio.to_thread(self._begun_before, wait.run, ctx))
        elif problems := [
            f"{'.'.join(map(str, path)) or 'it'} {text}"
            for path, text in violations(arguments, spec["input"])
        ]:
            raise InvalidPayload(f"{capability}: {'; '.join(problems)}", problems=problems)
        else:
            submitted = asyncio.ensure_future(self._submit(arguments, ctx))
        try:
            return await self._outcome_in_time(await shield(submitted), wait.seconds, ctx)
        except asyncio.CancelledError:
            # Cancel the run too, unless a shutdown or deadline ended this turn.
            if not self._is_leaving and ctx.remaining_s > 0:
                with contextlib.suppress(AIPError):  # The run may have ended, or never have been accepted.
                    run = await self._revived(await submitted, "cancel")
                    await run.act("cancel", ctx.principal.id, reason="its caller no longer waits")
            raise

    async def _outcome_in_time(self, run: str, wait_s: float, ctx: Context) -> Any:
        try:
            async with asyncio.timeout(max(0.0, min(ctx.remaining_s - REASON_S, wait_s))):
                return await self._outcome(run, ctx)
        except TimeoutError:
            if wait_s < math.inf:
                return {WAIT: run}
            raise DeadlineExceeded(
                f"run {run} has not ended yet, and continues", hint=f"see `aip run show {run}`", run=run
            ) from None

    def _begun_before(self, run: str, ctx: Context) -> str:
        """Check that the caller in `ctx` started `run` by calling this plan, and return `run`. Raise `NotFound` otherwise.

        A call to another version of this plan also counts.
        """
        with contextlib.suppress(NotFound):
            if RUN.match(run):
                spec = read_spec(self._home, run)
                called, is_call, _ = spec.idempotency_key.partition("\0")
                if (
                    is_call
                    and plain_type(called) == plain_type(ctx.agent)
                    and spec.submitted_by == ctx.principal.id
                ):
                    return run
        raise NotFound(
            f"{run[:40]!r} is not a run that you began by a call of this plan",
            hint="give the id from the earlier answer, or omit the id to start a new run",
        )

    async def _submit(self, arguments: Mapping[str, Any], ctx: Context) -> str:
        spec = await asyncio.to_thread(self._spec, arguments, ctx)
        run = await OrchestratorClient(self._peers).submit(spec, is_bound=True)
        if run != spec.run and (await asyncio.to_thread(read_spec, self._home, run)).inputs != spec.inputs:
            raise UsageError(
                f"this idempotency key belongs to run {run}, which has other arguments",
                hint="use a new key for a new run",
            )
        return run

    def _spec(self, arguments: Mapping[str, Any], ctx: Context) -> RunSpec:
        """Build a run's specification from the published template."""
        try:
            template = read_spec(templates(self._home), self.config.template)
        except NotFound:
            raise NotFound("this plan is no longer published", hint="see `aip plan published`") from None
        inputs = run_inputs(template, arguments, Path(self.config.folder))
        now, person = time.time(), ctx.principal
        run = new_id("r", now, random.Random(os.urandom(16)))
        return msgspec.structs.replace(
            template,
            run=run,
            inputs=_encode(inputs),
            pools=[renamed(use, template.run, run) for use in template.pools],
            submitted_by=person.id,
            submitted_at=now,
            causes=work_ids(ctx.labels.items(), ctx.run),
            idempotency_key=f"{ctx.agent}\0{ctx.idempotency_key}",
            submitter=Submitter(person.id, str(_role(ctx)), dict(person.attributes)),
        )

    async def _outcome(self, run: str, ctx: Context) -> Any:
        """Wait for the run and return its outputs. Raise its error if it fails, or `InputNeeded` if it needs an approval."""
        reported: tuple[float, str] | None = None
        left_open: set[str] = set()  # The pending approvals that the caller did not decide.
        async for view in views(self._peers, self._home, run):
            if reported != (reported := progress(view)):
                await ctx.progress(*reported)
            for gate in view["gates"]:
                name = gate_name(view, gate["task"])
                if name not in left_open and not await self._decide(run, gate, name, ctx):
                    left_open.add(name)
            if view["state"] not in ENDED:
                await asyncio.sleep(PROGRESS_EVERY_S)
        return outputs_of(view, run)

    async def _decide(self, run: str, gate: GateView, name: str, ctx: Context) -> bool:
        """Ask the caller to decide the pending approval or question `gate`, whose unique id is `name`, and submit the answer.

        Return False if the caller is not allowed to decide, or declines to answer.
        """
        person = ctx.principal
        if not is_decidable(of_gate(run, gate)["kind"]):
            return False
        excluded = excluded_from_gate(
            gate, is_owner(credentials_of(self._home).owner, person.id, str(_role(ctx)))
        )
        if not may_decide(gate["approvers"], excluded, person.id, person.roles):
            return False
        of_agent = "schema" in gate
        if not gate["approvers"] and not of_agent and _role(ctx) is Role.USER:
            return False  # An ordinary user may not decide an approval gate that lists no approvers.
        try:
            answer = await ctx.question(gate["question"], gate["schema"] if of_agent else DECISION, name=name)
            approve, answer = (True, answer) if of_agent else (answer == APPROVE, None)
            act = (await self._revived(run, "decide")).act
            await act(
                "decide", person.id, task=gate["task"], role=str(_role(ctx)), approve=approve, answer=answer
            )
        except (InputDeclined, Refused, UserError) as error:
            await ctx.progress(None, error.message)
            return False
        return True

    async def _revived(self, run: str, verb: str) -> RunClient:
        """Return a client for sending the command `verb` to `run`. If the command needs the run's process, restart that first."""
        await OrchestratorClient(self._peers, timeout_s=ACT_S).revive(run, verb, is_bound=True)
        return RunClient(self._peers, run, timeout_s=ACT_S)


def _wait_in(given: Any) -> Wait:
    try:
        return Wait(math.inf) if given is None else msgspec.convert(given, Wait)
    except msgspec.ValidationError as error:
        raise InvalidPayload(
            f"cannot wait for this run: {error}", hint="give the id of a run as a string"
        ) from None


def _role(ctx: Context) -> Role:
    return max((Role.named(role) for role in ctx.principal.roles), default=Role.VIEWER)


def gate_name(view: RunView, task: str) -> str:
    """Return a unique id for the pending approval or question of `task`.

    The id keeps an answer from being applied to a different question.
    """
    return f"{view['run']}.{list(view['tasks']).index(task)}.{view['tasks'][task]['generation']}"


def progress(view: RunView) -> tuple[float, str]:
    """Return a run's progress as a fraction and as text."""
    tasks = view["tasks"]
    ended = [task["finished_at_s"] is not None for task in tasks.values()]
    running = {name: task for name, task in tasks.items() if task["state"] == "running"}
    text = f"run {view['run']}: {sum(ended)} of {len(tasks)} tasks"
    if view["gates"]:
        gate = view["gates"][0]
        answer = " --answer …" if "schema" in gate else ""
        council = council_of(tuple(gate.get("approvers", ())))
        command = f"council show {council}" if council else f"approve {view['run']}/{gate['task']}{answer}"
        command = f"effects resolve {gate['doubt']}" if "doubt" in gate else command
        text += f"; {gate['question']} (aip {command})"
    elif running:
        more = ", …" if len(running) > RUNNING_SHOWN_MAX else ""
        text += f"; {', '.join(list(running)[:RUNNING_SHOWN_MAX])}{more}"
    return (sum(ended) + sum(map(_share, running.values()))) / max(1, len(tasks)), text


def _share(task: TaskView) -> float:
    """Return the completed fraction of a running task, as far as it is known."""
    if items := task.get("items"):
        return items["done"] / max(1, items["total"])
    return (task.get("progress") or {}).get("fraction") or 0.0
