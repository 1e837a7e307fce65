"""Turns the waits of a graph into AIP's: `interrupt` into a question, and a breakpoint into an approval.

An interrupt by which LangChain's `HumanInTheLoopMiddleware` has tool calls reviewed is an approval of each of them: the person
who chats must not approve their own refund.

A repeated attempt skips finished nodes, and so their waits. Each wait therefore has a scope and a name of its own: counted from
the start of an attempt, a second "Go on?" would get the answer to the first.
"""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import Iterator
from typing import Any

from langgraph.types import Command, StateSnapshot

from ..agent import turn_of
from ..errors import UsageError
from ..runtime.durable.turn_keys import Scope
from ..runtime.guard import question
from ..runtime.terms import Function
from .langgraph_model import plain_values
from .langgraph_stream import messages_in, successors
from .turn_limits import NotRun, TurnLimits


def resumable(graph: Any) -> Any:
    """The graph with a checkpointer that drops the answers of a node that has failed or was cut off. The records have them.

    LangGraph would show the node's interrupt as open, and give its answer, sent again, to the node's next interrupt too.
    """

    async def aput_writes(config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        if any(channel == "__error__" for channel, _ in writes):
            writes = [one for one in writes if one[0] != "__resume__"]
        await graph.checkpointer.aput_writes(config, writes, task_id, task_path)

    saver = copy.copy(graph.checkpointer)
    saver.aput_writes = aput_writes
    return graph.copy({"checkpointer": saver})


def _waiting(now: StateSnapshot) -> Iterator[Any]:
    """The open interrupts. Those of a subgraph are newer than its parent's copies."""
    for task in now.tasks:
        inner = list(_waiting(task.state)) if isinstance(task.state, StateSnapshot) else []
        yield from inner or task.interrupts


async def answered(now: StateSnapshot, turn: TurnLimits) -> Command[Any] | None:
    """The input that resumes a thread with the answers to all its interrupts; None if it has none."""
    waiting = {one.id: one for one in _waiting(now)}
    answers = await asyncio.gather(*(answer_here(one, turn, one.id) for one in waiting.values()))
    return Command(resume=dict(zip(waiting, answers, strict=True))) if waiting else None


def is_review(interrupt: Any) -> bool:
    """Whether an interrupt asks for the review of tool calls."""
    return bool(_reviewed(interrupt.value))


def is_answered_here(interrupt: Any, turn: TurnLimits) -> bool:
    """Whether AIP answers an interrupt in its node, so that the code around the graph never sees it."""
    return turn.asks_caller or (is_review(interrupt) and not turn.keeps_threads)


async def answer_here(interrupt: Any, turn: TurnLimits, name: str) -> Any:
    """The answer to an interrupt. `name` is the same in each attempt, and that of no other wait."""
    calls = _reviewed(interrupt.value)
    if not calls:
        return await _question(interrupt, turn, name)
    with turn.keys.within(Scope(f"review.{name}")):
        decisions = await asyncio.gather(*(_decision(turn, *one) for one in calls))
    return {"decisions": decisions} if "action_requests" in interrupt.value else decisions[0]


def _reviewed(value: Any) -> list[tuple[str, dict[str, Any], bool]]:
    """The calls whose review an interrupt asks for: name, arguments, and whether they may be edited."""
    match value:
        case {"type": "tool_approval", "name": str(name), "args": dict(given)}:
            return [(name, given, False)]
        case {"action_requests": list(calls), "review_configs": list(terms)} if len(calls) == len(terms):
            allowed = [one.get("allowed_decisions", ()) for one in terms]
            if not any(
                {"approve", "edit", "reject"}.isdisjoint(one) for one in allowed
            ):  # Else it is a question.
                return [
                    (one["name"], one["args"], "edit" in may) for one, may in zip(calls, allowed, strict=True)
                ]
    return []


async def _decision(turn: TurnLimits, name: str, given: dict[str, Any], may_edit: bool) -> dict[str, Any]:
    correction, _ = turn.correction(name, given)
    function = Function({} if may_edit else None, correction.digest if correction else "")
    try:
        await turn.approve(name, given, needs_approval=True, function=function)
    except NotRun as refused:
        return {"type": "reject", "message": str(refused)}
    if correction:
        return {"type": "edit", "edited_action": {"name": name, "args": correction.applied(given)}}
    return {"type": "approve"}


async def _question(interrupt: Any, turn: TurnLimits, name: str) -> Any:
    value, asker = plain_values(interrupt.value), turn_of(turn.ctx)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    try:
        form = interrupt.response_schema and question.form(interrupt.response_schema)
    except UsageError:  # It is too deep for a form, so the person writes JSON.
        form = None
    if len(text) > question.TEXT_CHARS_MAX:
        text = f"[the beginning of {len(text)} characters] {text}"[: question.TEXT_CHARS_MAX]
    with asker.keys.within(Scope(f"interrupt.{name}")):
        asked = question.Question(text=text, schema=form or {"type": "string"}, name=name)
        answer = await asker.ask_caller(asked)
    if form or not isinstance(answer, str):
        return answer
    try:
        meant = json.loads(answer)
    except (ValueError, RecursionError):
        return answer
    return meant if isinstance(meant, bool | dict | list) else answer


async def approve_breakpoints(graph: Any, now: StateSnapshot, turn: TurnLimits) -> None:
    """Have each node approved before which the thread has stopped. Raises `ApprovalDenied`.

    A thread does not say why it has stopped, and any run passes the breakpoint at which it starts. So this goes by the graph.
    """

    async def nothing() -> None:
        pass

    before, after = graph.interrupt_before_nodes, graph.interrupt_after_nodes
    ahead = [successors(graph, node) for node in (graph.nodes if after == "*" else after)]
    for name in dict.fromkeys(task.name for task in now.tasks if not task.name.startswith("__")):
        if before == "*" or name in before or any(not nodes or name in nodes for nodes in ahead):
            last = (messages_in(now.values) or [{}])[-1]
            calls = [call["function"] for call in last.get("tool_calls", ())]
            shown = {"calls": calls} if calls else {"after": last.get("content")}
            checkpoint = now.config["configurable"]["checkpoint_id"]  # Only a kept thread has it again.
            place = f"breakpoint.{checkpoint}" if turn.keeps_threads else turn.keys.numbered("breakpoint")
            with turn.keys.within(Scope(place)):
                try:
                    await turn.own_tool(name, shown, nothing, bool, needs_approval=True, is_of_model=False)
                except NotRun as refused:
                    raise refused.error from None
    for task in now.tasks:
        if isinstance(task.state, StateSnapshot):
            await approve_breakpoints(dict(graph.get_subgraphs())[task.name], task.state, turn)
