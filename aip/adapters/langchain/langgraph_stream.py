"""Selects the graph events that the caller sees: tool calls, tool results, and the text of the answer.

A graph also uses its model to classify, plan and draft. Only the end of the graph's run shows which text was the answer, but
streamed text cannot be taken back. So a model's text is streamed only if all three conditions below hold. Any other answer is
sent in one piece at the end.

  - The node that calls the model is the graph's last. If the node offers tools, it is enough that it may be the last. In a
    subgraph, the subgraph must also be the last node of its parent.
  - The model request includes the user's prompt as a message. It forces neither an output schema nor a tool call.
  - The text is prose, not a short label or JSON. This condition is waived if the request offers tools.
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

from ..adapted_agent import call_part
from .langgraph_model import said

Part = dict[str, Any]
UUID_CHARS = 36
FIRST_DELTAS = 64  # The number of leading deltas used to decide whether a text is prose.
# A run of 32 non-space characters is prose too, since some languages have no spaces.
_PROSE = re.compile(r"\s*(?!\{)(\S+\s+\S|\S{32})")


def successors(graph: Any, node: str) -> set[str] | None:
    """Return the nodes that can follow this node, or None if that is only decided at run time."""
    builder = getattr(graph, "builder", None)
    if builder is None or node not in builder.nodes:
        return None
    targets = {end for start, end in builder.edges if start == node} | set(builder.nodes[node].ends or ())
    targets |= {end for starts, end in builder.waiting_edges if node in starts}
    for branch in builder.branches.get(node, {}).values():
        if branch.ends is None:
            return None
        targets.update(branch.ends.values())
    return targets


def messages_in(values: Any) -> list[Part]:
    """Return the messages in a graph's values or a node's updates, in chat completions format."""
    if isinstance(values, list):
        return [message for item in values for message in messages_in(item)]
    raw = values.get("messages") if isinstance(values, dict) else None
    # A single tool result can arrive on its own, before its node has ended.
    raw = values if isinstance(values, ToolMessage) else raw
    messages: list[Part] = []
    for item in raw if isinstance(raw, list) else [raw]:
        try:
            messages += convert_to_openai_messages([said(item)])
        except ValueError, NotImplementedError:  # A command for the reducer, such as `RemoveMessage`.
            continue
    return messages


class AnswerStream(BaseCallbackHandler):
    """Produces the stream parts for one attempt at an `ask`. Tool calls and results are reported only in a chat."""

    run_inline = ignore_chain = True

    def __init__(self, graph: Any, prompt: str, is_chat: bool) -> None:
        self._graphs = {"": graph, **dict(graph.get_subgraphs(recurse=True))}
        self._prompt = prompt
        self._is_chat = is_chat
        self._requests: dict[
            str, tuple[bool, bool]
        ] = {}  # By run id: whether the answer may be streamed, and whether the request offers tools.
        self._held: dict[str, list[str]] = {}  # The deltas held back, by message id.
        # The id of the message being streamed. At most one is streamed between rounds of tool calls.
        self._live = ""
        self._names: dict[str, str] = {}  # The tool names of the calls already reported, by call id.
        self._ended: set[str] = set()

    def on_chat_model_start(self, serialized: Any, messages: Any, *, run_id: UUID, **more: Any) -> None:
        params = more.get("invocation_params") or {}
        is_free = not params.get("response_format") and params.get("tool_choice") in (None, "auto", "none")
        has_prompt = any(msg.type == "human" and msg.text == self._prompt for msg in messages[0])
        self._requests[str(run_id)] = is_free and has_prompt, bool(params.get("tools"))

    def retold(self, now: StateSnapshot) -> Iterator[Part]:
        """Yield the tool calls and results that earlier attempts left in the thread's snapshot `now`."""
        yield from self._work(now.values)
        for task in now.tasks:
            yield from (
                self.retold(task.state) if isinstance(task.state, StateSnapshot) else self._work(task.result)
            )

    def parts(self, namespace: Sequence[str], mode: str, event: Any) -> Iterator[Part]:
        # A tool is waiting on this event until all earlier stream events have been read.
        if isinstance(event, asyncio.Event):
            event.set()
        if any(isinstance(self._node(*place), ToolNode) for place in self._path(namespace)):
            return  # Hide events of a graph that runs inside a tool: its output is for the model.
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
        # `_requests` is keyed by the UUID that LangChain gives each model request. The message id `message` normally ends with
        # that UUID. The default applies if the author's own client chose the message id.
        return self._requests.get(message[-UUID_CHARS:], (True, False))

    def _has_tools(self, message: str, graph: Any, node: str) -> bool:
        ahead = (self._node(graph, name) for name in successors(graph, node) or ())
        return self._request(message)[1] or any(isinstance(bound, ToolNode) for bound in ahead)

    def _may_answer(self, message: str, path: list[tuple[Any, str]]) -> bool:
        is_aloud, has_tools = self._request(message)[0], self._has_tools(message, *path[-1])
        *outer, inner = [successors(*place) for place in path]
        is_last = inner in (set(), {END}) or (has_tools and (inner is None or END in inner))
        return is_aloud and is_last and all(nodes in (set(), {END}) for nodes in outer)

    def _path(self, namespace: Sequence[str]) -> list[tuple[Any, str]]:
        """Return the nodes along a namespace, each paired with its graph if that is known."""
        names = [part.partition(":")[0] for part in namespace]
        return [(self._graphs.get("|".join(names[:depth])), name) for depth, name in enumerate(names)]

    @staticmethod
    def _node(graph: Any, name: str) -> Any:
        return getattr(graph and graph.nodes.get(name), "bound", None)

    def _work(self, values: Any) -> Iterator[Part]:
        """Yield stream parts for the new tool calls and tool results in `values`.

        A node may return the whole message list. So skip the messages up to the user's prompt, and those already streamed.
        """
        messages = messages_in(values)
        users = [place for place, msg in enumerate(messages) if msg["role"] == "user"]
        prompts = [place for place in users if messages[place]["content"] == self._prompt] or users or [-1]
        for message in messages[prompts[-1] + 1 :]:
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
