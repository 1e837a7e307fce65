"""Picks from the events of a graph what its reader sees: tool calls, results, and the text of the answer.

A graph also asks its model to classify, plan and draft, and only its end tells which text was the answer. Text cannot be taken
back, so a model's text is shown as it comes only if all of this holds. Any other answer is shown whole at the end.

    its node      is the last one, or offers tools and may be the last; a subgraph is the last node of its parent
    its request   has the person's prompt as a message, and demands no schema and no tool
    its text      is more than a label and no JSON, unless the request offers tools
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Sequence
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessageChunk, ToolMessage, convert_to_openai_messages
from langgraph.constants import END
from langgraph.prebuilt import ToolNode
from langgraph.types import StateSnapshot

from .adapted_agent import call_part
from .langgraph_model import said

Part = dict[str, Any]
UUID_CHARS = 36
FIRST_DELTAS = 64  # Decide whether a text is prose.
_PROSE = re.compile(r"\s*(?!\{)(\S+\s+\S|\S{32})")  # Some languages have no spaces.


def successors(graph: Any, node: str) -> set[str] | None:
    """The nodes that can follow this one; None if only its code knows."""
    builder = getattr(graph, "builder", None)
    if builder is None or node not in builder.nodes:
        return None
    found = {end for start, end in builder.edges if start == node} | set(builder.nodes[node].ends or ())
    found |= {end for starts, end in builder.waiting_edges if node in starts}
    for branch in builder.branches.get(node, {}).values():
        if branch.ends is None:
            return None
        found.update(branch.ends.values())
    return found


def messages_in(values: Any) -> list[Part]:
    """The messages in a graph's values or a node's updates, in the form of chat completions."""
    if isinstance(values, list):
        return [message for one in values for message in messages_in(one)]
    given = values.get("messages") if isinstance(values, dict) else None
    given = values if isinstance(values, ToolMessage) else given  # Of one call, before its node has ended.
    found: list[Part] = []
    for one in given if isinstance(given, list) else [given]:
        try:
            found += convert_to_openai_messages([said(one)])
        except (ValueError, NotImplementedError):  # An order to the reducer, such as `RemoveMessage`.
            continue
    return found


class AnswerStream(BaseCallbackHandler):
    """The parts of one attempt at an ask. Only a chat is told of tools."""

    run_inline = ignore_chain = True

    def __init__(self, graph: Any, prompt: str, is_chat: bool) -> None:
        self._graphs = {"": graph, **dict(graph.get_subgraphs(recurse=True))}
        self._prompt = prompt
        self._is_chat = is_chat
        self._requests: dict[
            str, tuple[bool, bool]
        ] = {}  # By run: whether it may be answered aloud, and has tools.
        self._held: dict[str, list[str]] = {}  # Deltas by message.
        self._live = ""  # The message that is being shown: one between two rounds of tools.
        self._names: dict[str, str] = {}  # Of the calls that were told.
        self._ended: set[str] = set()

    def on_chat_model_start(self, serialized: Any, messages: Any, *, run_id: UUID, **more: Any) -> None:
        asked = more.get("invocation_params") or {}
        is_free = not asked.get("response_format") and asked.get("tool_choice") in (None, "auto", "none")
        has_prompt = any(one.type == "human" and one.text == self._prompt for one in messages[0])
        self._requests[str(run_id)] = is_free and has_prompt, bool(asked.get("tools"))

    def retold(self, now: StateSnapshot) -> Iterator[Part]:
        """The calls and results of earlier attempts."""
        yield from self._work(now.values)
        for task in now.tasks:
            yield from (
                self.retold(task.state) if isinstance(task.state, StateSnapshot) else self._work(task.result)
            )

    def parts(self, namespace: Sequence[str], mode: str, event: Any) -> Iterator[Part]:
        if isinstance(event, asyncio.Event):  # A tool waits until the events before this one are read.
            event.set()
        if any(isinstance(self._node(*place), ToolNode) for place in self._path(namespace)):
            return  # A graph within a tool answers the model, not the person.
        if mode == "updates":
            yield from self._work(list(event.values()))
        elif mode == "messages" and isinstance(event[0], AIMessageChunk) and event[0].text:
            id, node = str(event[0].id), event[1]["langgraph_node"]
            path = self._path([*namespace, node])
            if id == self._live or (not self._live and self._may_answer(id, path)):
                self._held.setdefault(id, []).append(str(event[0].text))
                if (
                    id == self._live
                    or self._has_tools(id, *path[-1])
                    or _PROSE.match("".join(self._held[id][:FIRST_DELTAS]))
                ):
                    self._live = id
                    yield from ({"delta": text, "node": node} for text in self._held.pop(id))

    def _request(self, message: str) -> tuple[bool, bool]:
        # LangChain names a message after its run, unless the author's own client names it.
        return self._requests.get(message[-UUID_CHARS:], (True, False))

    def _has_tools(self, message: str, graph: Any, node: str) -> bool:
        ahead = (self._node(graph, name) for name in successors(graph, node) or ())
        return self._request(message)[1] or any(isinstance(one, ToolNode) for one in ahead)

    def _may_answer(self, message: str, path: list[tuple[Any, str]]) -> bool:
        is_aloud, has_tools = self._request(message)[0], self._has_tools(message, *path[-1])
        *outer, own = [successors(*place) for place in path]
        is_last = own in (set(), {END}) or (has_tools and (own is None or END in own))
        return is_aloud and is_last and all(nodes in (set(), {END}) for nodes in outer)

    def _path(self, namespace: Sequence[str]) -> list[tuple[Any, str]]:
        """The nodes in a namespace, each with its graph if that is known."""
        names = [one.partition(":")[0] for one in namespace]
        return [(self._graphs.get("|".join(names[:depth])), name) for depth, name in enumerate(names)]

    @staticmethod
    def _node(graph: Any, name: str) -> Any:
        return getattr(graph and graph.nodes.get(name), "bound", None)

    def _work(self, values: Any) -> Iterator[Part]:
        """The calls and results behind the prompt that were not told yet: a node may return all messages again."""
        messages = messages_in(values)
        users = [place for place, one in enumerate(messages) if one["role"] == "user"]
        asked = [place for place in users if messages[place]["content"] == self._prompt] or users or [-1]
        for message in messages[asked[-1] + 1 :]:
            content, id = message["content"], message.get("tool_call_id")
            if calls := [call for call in message.get("tool_calls", ()) if call["id"] not in self._names]:
                if content and isinstance(content, str) and not self._live:
                    yield {"delta": content}
                self._live = ""
            for call in calls:
                self._names[call["id"]] = call["function"]["name"]
                if self._is_chat:
                    yield call_part(call["id"], call["function"]["name"], call["function"]["arguments"])
            if self._is_chat and id in self._names and id not in self._ended:
                self._ended.add(id)
                yield {"tool": self._names[id], "result": content, "id": id}
