"""Lets a graph wait for a person through AIP: an `interrupt` becomes a question, and a breakpoint becomes an approval.

LangChain's `HumanInTheLoopMiddleware` uses an interrupt to have tool calls reviewed. Each of those calls becomes an approval. A
question would go to the chat's user, who must not approve their own refund.

Each question or approval has a name that is the same in every attempt. Numbering them in order would not work, because a retry
skips finished nodes and their questions. The second question would then count as the first, and get the first one's answer.
"""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import Iterator
from typing import Any

from langgraph.types import Command, StateSnapshot

from ...agent import turn_of
from ...errors import UsageError
from ...runtime import codec
from ...runtime.durable.turn_keys import Scope
from ...runtime.guard import question
from ...runtime.terms import Function
from ..calls.turn_limits import NotRun, TurnLimits
from .langgraph_model import plain_values
from .langgraph_stream import messages_in, successors


def resumable(graph: Any) -> Any:
    """Return a copy of the graph whose checkpointer does not save the resume values of a failed or cancelled node.

    Resume values are the answers to a node's interrupts. LangGraph still shows a failed node's interrupt as open, so AIP sends
    its own recorded answer again. With a saved copy too, the node would have two answers, and would use the second for its next
    interrupt.
    """

    async def aput_writes(config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        if any(channel == "__error__" for channel, _ in writes):
            writes = [write for write in writes if write[0] != "__resume__"]
        await graph.checkpointer.aput_writes(config, writes, task_id, task_path)

    saver = copy.copy(graph.checkpointer)
    saver.aput_writes = aput_writes
    return graph.copy({"checkpointer": saver})


def _waiting(now: StateSnapshot) -> Iterator[Any]:
    """Yield the open interrupts. A subgraph's interrupts take precedence, since its parent's copies may be stale."""
    for task in now.tasks:
        inner = list(_waiting(task.state)) if isinstance(task.state, StateSnapshot) else []
        yield from inner or task.interrupts


async def answered(now: StateSnapshot, turn: TurnLimits) -> Command[Any] | None:
    """Get answers to all open interrupts of a thread, and return the command that resumes it, or None if none is open."""
    waiting = {item.id: item for item in _waiting(now)}
    answers = await asyncio.gather(*(answer_here(item, turn, item.id) for item in waiting.values()))
    return Command(resume=dict(zip(waiting, answers, strict=True))) if waiting else None


def is_review(interrupt: Any) -> bool:
    """Return whether an interrupt requests the review of tool calls."""
    return bool(_reviewed(interrupt.value))


def is_answered_here(interrupt: Any, turn: TurnLimits) -> bool:
    """Return whether AIP answers an interrupt inside its node, so that the code around the graph never sees it."""
    return turn.asks_caller or (is_review(interrupt) and not turn.keeps_threads)


async def answer_here(interrupt: Any, turn: TurnLimits, name: str) -> Any:
    """Get the answer to an interrupt. `name` must be unique to this wait and the same in every attempt."""
    calls = _reviewed(interrupt.value)
    if not calls:
        return await _question(interrupt, turn, name)
    with turn.keys.within(Scope(f"review.{name}")):
        decisions = await asyncio.gather(*(_decision(turn, *call) for call in calls))
    return {"decisions": decisions} if "action_requests" in interrupt.value else decisions[0]


def _reviewed(value: Any) -> list[tuple[str, dict[str, Any], bool]]:
    """Return the calls that an interrupt wants reviewed, each as its name, its arguments and whether they are editable."""
    match value:
        case {"type": "tool_approval", "name": str(name), "args": dict(given)}:
            return [(name, given, False)]
        case {"action_requests": list(calls), "review_configs": list(terms)} if len(calls) == len(terms):
            allowed = [config.get("allowed_decisions", ()) for config in terms]
            # It is a review only if each call can be approved, edited or rejected. Otherwise it is a question.
            if not any({"approve", "edit", "reject"}.isdisjoint(choices) for choices in allowed):
                return [
                    (call["name"], call["args"], "edit" in may)
                    for call, may in zip(calls, allowed, strict=True)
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
    except UsageError:  # The schema cannot be shown as a form, so the person must type JSON.
        form = None
    if len(text) > question.TEXT_CHARS_MAX:
        text = f"[the beginning of {len(text)} characters] {text}"[: question.TEXT_CHARS_MAX]
    with asker.keys.within(Scope(f"interrupt.{name}")):
        prompt = question.Question(text=text, schema=form or {"type": "string"}, name=name)
        answer = codec.unmarked(await asker.ask_caller(prompt))
    if form or not isinstance(answer, str):
        return answer
    try:
        parsed = json.loads(answer)
    except ValueError, RecursionError:
        return answer
    return parsed if isinstance(parsed, bool | dict | list) else answer


async def approve_breakpoints(graph: Any, now: StateSnapshot, turn: TurnLimits) -> None:
    """Request approval for each node at whose breakpoint the LangGraph thread has stopped. Raise `ApprovalDenied` on refusal.

    A thread does not record why it stopped, and resuming it would skip the breakpoint that it is at. So this function works out
    from the graph's definition whether the next nodes have breakpoints.
    """

    async def nothing() -> None:
        pass

    before, after = graph.interrupt_before_nodes, graph.interrupt_after_nodes
    ahead = [successors(graph, node) for node in (graph.nodes if after == "*" else after)]
    for name in dict.fromkeys(task.name for task in now.tasks if not task.name.startswith("__")):
        if before == "*" or name in before or any(not nodes or name in nodes for nodes in ahead):
            last = (messages_in(now.values) or [{}])[-1]
            calls = [call["function"] for call in last.get("tool_calls", ())]
            details = {"calls": calls} if calls else {"after": last.get("content")}
            # A checkpoint id is the same in a retry only if the thread is stored. Otherwise, number the breakpoints instead.
            checkpoint = now.config["configurable"]["checkpoint_id"]
            place = f"breakpoint.{checkpoint}" if turn.keeps_threads else turn.keys.numbered("breakpoint")
            with turn.keys.within(Scope(place)):
                try:
                    await turn.own_tool(name, details, nothing, bool, needs_approval=True, is_of_model=False)
                except NotRun as refused:
                    raise refused.error from None
    for task in now.tasks:
        if isinstance(task.state, StateSnapshot):
            await approve_breakpoints(dict(graph.get_subgraphs())[task.name], task.state, turn)
