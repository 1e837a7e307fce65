"""Runs a framework's tool between the audit entries of an effect, and carries out the verdict on a repeat of it (W24).

A call without a recorded outcome may have had side effects, and so may one that has raised. `state/repeat_table.py` lets it run
again only if the plan's `repeat_framework_tools` lists the tool.

User code may also execute a model's tool call itself, outside the framework. AIP cannot skip such a call, so the work stops if
the call has already happened. Rules would not count a repeat of such a call. So if a rule keeps a running total for the tool,
the call is never repeated, whatever the plan says.
"""

from __future__ import annotations

import asyncio
import functools
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ...base.ids import TOOLS_ONCE_PER, capability_name
from ...base.shield import shield
from ...errors import MAY_HAVE_ACTED, AIPError, EffectInDoubt, Killed, UsageError
from ...redaction import redacted
from .. import codec
from ..agent_error import agent_error
from ..durable.step_request import Repeat, StepRequest
from ..envelope import OWN
from ..running_effects import Try
from ..state import repeat_table
from ..state.effect_table import ENDINGS, Outcome
from ..state.repeat_table import REPEATABLE_TOOLS, Fact, Mark, Verdict, unlisted
from .claimed_acts import counted as in_claims
from .effect_doubts import consult, new_doubt
from .marks_and_holds import take
from .own_effect import about, fenced, has_failed
from .repeats import note_kind
from .turn import CellTurn, person_detail

REPEATED = "tool.repeated"
# The key in `EffectInDoubt.details` for the tools that may not rerun until a person decides.
HELD_TOOLS = "tools"
# The tool result for the model if a person confirms that a call happened, but supplies no result.
HAPPENED = "done"
# How long a tool's result waits for a database to commit its audit entry. The result is lost in an outage unless its step is
# written, and by then the entry is in the log's file (`AuditFeed.run`).
COMMIT_S_MAX = 0.5
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


async def result_on_record(turn: CellTurn, asked: StepRequest, repeat: Repeat) -> str | None:
    """Return the result that a person supplied for the call, or None to run it. Raises `EffectInDoubt` until they decide."""
    cell, held = turn.cell, unlisted(repeat.tools, turn.repeated_tools)
    counted = [] if asked.kind == "call" else _counted(turn, repeat.tools)
    held += [tool for tool in counted if tool not in held]
    _check_not_stopped(held, counted, repeat.has_happened)
    if repeat_table.judge(repeat_table.Repeat.CUT_OFF_TOOL, {Fact.DECLARED: not held}) is Verdict.ACT:
        detail = {"tools": list(repeat.tools), "id": turn.envelope.id, "run": turn.run}
        tenant = {"tenant": turn.envelope.tenant} if turn.envelope.tenant else {}
        cell.audit.note(REPEATED, turn.agent, {**detail, **tenant, **person_detail(turn.envelope)})
        return None
    why = "a rule keeps a sum of it" if counted else f"the plan's `{REPEATABLE_TOOLS}` does not have it"
    name, approval = ", ".join(held), asked.terms and asked.terms.approval
    doubt = new_doubt(
        turn,
        name,
        repeat.key,
        f"this tool has begun without giving its result, and {why}",
        says=as_text(redacted(codec.decode(asked.payload))) if asked.kind == "call" else "",
        approvers=approval.approvers if approval else (),
        capability=capability_name(name),
    )
    try:
        record = await consult(turn, doubt, repeat.was_asked_about)
    except EffectInDoubt as error:
        error.details[HELD_TOOLS] = held
        raise
    _check_not_stopped(held, counted, record is not None and asked.kind != "call")
    return None if record is None else as_text(codec.decode(record.result))


async def audited(turn: CellTurn, tool: str, key: str, run: Callable[[], Awaitable[Any]]) -> Any:
    """Run a framework's tool between the audit entries of an effect, unless the plan says that it may be repeated.

    The ledger has no record from which a lost entry could be restored, so both are on disk before the work goes on.
    """
    if not unlisted([tool], turn.repeated_tools):
        return await run()
    async with in_claims(turn, lambda error: has_failed(error) or isinstance(error, Killed), syncs=True):
        return await _audited(turn, tool, key, run)


async def _audited(turn: CellTurn, tool: str, key: str, run: Callable[[], Awaitable[Any]]) -> Any:
    audit, detail = turn.cell.audit, about(turn, tool, f"{tool}:{key}") | {"is_tool": True}

    async def end(outcome: Outcome, **more: str) -> None:
        with suppress(AIPError, TimeoutError):  # The tool has run. The audit log writes the entry later.
            async with asyncio.timeout(
                COMMIT_S_MAX if getattr(turn.cell.steps, "has_database", False) else None
            ):
                await audit.record(
                    ENDINGS[outcome].audited_as, turn.agent, detail | more | ENDINGS[outcome].detail
                )

    await note_kind(turn)
    # In durable work the tool's step is its intent, so not even a loss of power may lose it.
    if turn.recording is not None and turn.cell.steps is not None:
        await turn.cell.steps.committed(is_synced=True)
    await audit.record("effect.begun", turn.agent, detail)
    if (refusal := fenced(turn, turn.as_call(OWN, tool))) is not None:
        await end(Outcome.REFUSED, code=refusal.code)
        raise refusal
    try:
        with Try(f"{tool}:{key}").acting():
            result = await run()
    except Exception as error:
        if not isinstance(error, EffectInDoubt):  # The entry of a doubt is written when it is listed.
            await end(
                Outcome.FAILED if has_failed(error) else Outcome.RAISED, error=agent_error(error, "").message
            )
        raise
    await end(Outcome.RETURNED)
    return result


async def hold(turn: CellTurn, asked: StepRequest, repeat: Repeat) -> None:
    """List a call of this attempt as in doubt, and raise `EffectInDoubt`. The next attempt finds its step cut off."""
    try:
        await result_on_record(turn, asked, repeat)
        raise EffectInDoubt(f"{asked.capability} was cut off, and a person has since resolved that call")
    except AIPError as error:
        error.details[MAY_HAVE_ACTED] = True
        raise


async def check_first_attempt(turn: CellTurn, tool: str) -> None:
    """Raise `StepsDiverged` if non-durable work might run a non-repeatable `tool` twice.

    That is the case if an earlier attempt began any non-repeatable tool.
    """
    facts = {Fact.DECLARED: not unlisted([tool], turn.repeated_tools)}
    if turn.recording is not None or not turn.envelope.idempotency_key:
        return
    error = repeat_table.stop(
        repeat_table.Repeat.UNRECORDED_TOOL, facts, name=tool, capability=turn.envelope.capability
    )
    if error is None:
        return
    if turn.keys.has_begun_tools is None:  # Concurrent tools share one check.
        turn.keys.has_begun_tools = turn.cell.tasks.start(_note_tools(turn))
    if isinstance(had_begun := await shield(turn.keys.has_begun_tools), AIPError):
        raise had_begun
    if had_begun:
        raise error


async def _note_tools(turn: CellTurn) -> bool | AIPError:
    """Record in the effect ledger that this work is starting its tools. Return whether an earlier attempt already did."""
    own = Mark(turn.cell.new_id())
    try:
        return await take(turn, f"aip.tools:{turn.idempotency_key}", own, syncs=True) != own
    except AIPError as error:
        return error


def once_per_of(turn: CellTurn, tool: str) -> tuple[str, ...]:
    """Return the arguments for which the plan lets a tool happen once. Its record then lies under that business key."""
    declared: Mapping[str, list[str]] = getattr(turn.instance, TOOLS_ONCE_PER, {})
    return next((tuple(fields) for name, fields in declared.items() if capability_name(name) == tool), ())


def check_offered(agent: object, offered: Sequence[Mapping[str, Any]], of_others: Iterable[str]) -> None:
    """Raise `UsageError` if the plan's `once_per` would miss one of the tools that are `offered` to a model.

    It misses the tools of other agents. A name that is not offered only warns, since a later request may offer it.
    """
    names = [capability_name(str(tool.get("function", tool).get("name"))) for tool in offered]
    for name in map(capability_name, getattr(agent, TOOLS_ONCE_PER, ())):
        if name in map(capability_name, of_others):
            raise UsageError(
                f"the plan's `once_per` names {name}, which is the tool of another agent or of a tool server",
                hint="write `once_per` in that server's entry, or on that capability",
            )
        if names and name not in names:
            _warn_of_missing_tool(name, ", ".join(names))


@functools.lru_cache(256)
def _warn_of_missing_tool(name: str, names: str) -> None:
    _log.warning(
        "the plan's `once_per` names the tool %s, but the model's tools are %s; check its spelling",
        name,
        names,
    )


def _counted(turn: CellTurn, tools: Sequence[str]) -> list[str]:
    judge = turn.cell.guard.judge
    return [
        tool for tool in tools if judge and judge.counts(turn.envelope, turn.agent, capability_name(tool))
    ]


def as_text(result: Any) -> str:
    if result is None:
        return HAPPENED
    return result if isinstance(result, str) else json.dumps(codec.as_json(result), ensure_ascii=False)


def _check_not_stopped(held: Sequence[str], counted: Sequence[str], has_happened: bool) -> None:
    advice = f"if a repeat is harmless, add the tool to `{REPEATABLE_TOOLS}` in the plan, and retry the work"
    advice = f"a rule keeps a sum of {', '.join(counted)}, which a repeat would pass" if counted else advice
    facts = {Fact.DECLARED: not held, Fact.HAPPENED: has_happened}
    if error := repeat_table.stop(
        repeat_table.Repeat.CUT_OFF_TOOL, facts, name=", ".join(held), advice=advice
    ):
        raise error
