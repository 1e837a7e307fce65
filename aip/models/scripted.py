"""A model that answers from a test's script (`aip.testing.ScriptedModel`, docs/guides/testing.md)."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from ..agent import Agent, Context, capability, unknown_capability
from ..agent.method_calls import admitted
from ..errors import AgentFailed
from ..runtime import codec
from ..runtime.current_turn import current_turn
from ..runtime.turns.agent_type import AgentType
from . import attachments, embeddings, structured_output
from .call_settings import check_search_allowed
from .chat import Answer, Request, ToolCall, ToolChoice, checked_request
from .errors import Garbage, Unstructured
from .meter import Usage
from .routing.fallback import model_name
from .tool_forms import without_unusable_tools

_WORDS = re.compile(r"\s*\S+\s*|\s+")


class ScriptEnded(AgentFailed):
    """A scripted model received more requests than its script has answers."""

    code = "model.script_ended"
    retryable = False
    default_hint = "add an answer to the script; `requests` of the model has what it was asked"


@dataclass(frozen=True, slots=True)
class ScriptedCall:
    name: str
    arguments: Mapping[str, Any]


def tool_call(name: str, /, **arguments: Any) -> ScriptedCall:
    """Return a script entry in which the model calls a tool. `name` is the name under which the tool is offered."""
    return ScriptedCall(name, arguments)


class ScriptedModel(AgentType):
    """A fake model for tests, called `name`. Each request consumes the next script entry, and is recorded in `requests`.

        script entry                         what the model does
        a string                             answers with it
        `tool_call(…)`, or a list of them    calls these tools
        an exception                         raises it
        a function                           calls it with the request, and uses the result as the entry
        a list of vectors, for `embed`       returns them, one for each text
        any other value                      answers with it as JSON, for an output schema

    Requests and answers are checked as those of a real model are. They use no tokens and no money.

    Args:
        name: The name by which agents call it, as in a plan's `models`.
        script: One entry for each request, in order.
        serves: Patterns such as `gpt-*`. A framework's code that names a matching model gets this one.
        web_search: Whether requests may ask for the vendor's search.
    """

    def __init__(self, name: str, *script: Any, serves: Sequence[str] = (), web_search: bool = False) -> None:
        self.requests: list[dict[str, Any]] = []
        self._script = script
        address = name if name.startswith("models.") else f"models.{name}"
        super().__init__(address, "", cls=type("ScriptedModel", (_Scripted,), {"model": self}))
        self.config = {"serves": list(serves), "web_search": web_search}

    def _next(self, request: dict[str, Any]) -> Any:
        self.requests.append(request)
        number = len(self.requests)
        if number > len(self._script):
            raise ScriptEnded(
                f"the script has run out: {self.name} is asked for answer {number}, and its script has {len(self._script)}"
            )
        entry = self._script[number - 1]
        entry = entry(request) if callable(entry) else entry
        if isinstance(entry, BaseException):
            raise entry
        return entry

    def vectors(self, request: dict[str, Any]) -> dict[str, Any]:
        checked = embeddings.checked_request(request["texts"], request.get("dimensions"))
        entry = self._next(request)
        try:
            vectors = msgspec.convert(entry, list[list[float]])
        except msgspec.ValidationError:
            raise Garbage(
                f"answer {len(self.requests)} of {self.name} is for `embed`, but is not a list of vectors",
                hint="write one list of numbers for each text",
            ) from None
        embeddings.check_vectors(vectors, checked)
        if (failed := embeddings.answer_error(vectors, checked)) is not None:
            raise failed
        return {"vectors": vectors, "usage": Usage(requests=1).as_json()}

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        entry, number = self._next(request), len(self.requests)
        answer = _answer_of(entry, number)
        parsed = None
        if request.get("schema") is not None and not answer.tool_calls:
            parsed, problems = structured_output.parsed(answer.text, request["schema"])
            if problems:
                raise Unstructured(
                    f"answer {number} of {self.name} does not fit the schema: {'; '.join(problems)}"
                )
        return {
            "text": answer.text,
            "tool_calls": [call.as_json() for call in answer.tool_calls],
            "parsed": parsed,
            "finish": answer.finish,
            "usage": Usage(requests=1).as_json(),
            "message": answer.as_message(),
        }


def scripts_by_name(models: Mapping[str, ScriptedModel]) -> type[Agent]:
    """Return an agent class that looks up its script in `models` by the agent's name.

    One class must serve several scripts, since a plan's models with equal settings share one agent type.
    """

    class ByName(_Scripted):
        async def on_start(self, ctx: Context) -> None:
            name = f"models.{model_name(ctx.agent)}"
            self.model = models.get(name) or ScriptedModel(name)

    return ByName


def _answer_of(entry: Any, number: int) -> Answer:
    calls = entry if isinstance(entry, list | tuple) else [entry]
    if calls and all(isinstance(call, ScriptedCall) for call in calls):
        tool_calls = tuple(
            ToolCall(f"call-{number}-{place}", call.name, json.dumps(codec.as_json(call.arguments)))
            for place, call in enumerate(calls, 1)
        )
        return Answer("", tool_calls, "tool_calls", None)
    return Answer(entry if isinstance(entry, str) else json.dumps(codec.as_json(entry)), (), "stop", None)


class _Scripted(Agent):
    """The agent of a scripted model, with the capabilities of a `ModelAgent`."""

    reentrant = True
    open_ended = True
    model: ScriptedModel

    @capability
    async def chat(
        self,
        messages: list[dict[str, Any]],
        ctx: Context,
        tools: list[dict[str, Any]] | None = None,
        schema: dict[str, Any] | None = None,
        max_output_tokens: int | None = None,
        temperature: float | None = None,
        stop: list[str] | None = None,
        tool_choice: ToolChoice | None = None,
        limit: dict[str, int] | None = None,
        settings: dict[str, Any] | None = None,
        web_search: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        given: dict[str, Any] = {
            "messages": messages,
            "tools": tools,
            "schema": schema,
            "max_output_tokens": max_output_tokens,
            "temperature": temperature,
            "stop": stop,
            "tool_choice": tool_choice,
            "settings": settings,
            "web_search": web_search,
        }
        request = checked_request(
            messages, tools, schema, max_output_tokens, temperature, stop, tool_choice, settings, web_search
        )
        check_search_allowed(self.config["web_search"] or request.web_search is None, model_name(ctx.agent))

        # Tests compare lists of tools, so a script is not shown those that only keep the list the same for a vendor.
        needed = without_unusable_tools(request)
        if needed.tools != request.tools:
            request = needed
            given.update(tools=list(needed.tools) or None, tool_choice=needed.tool_choice)

        async def answer(sent: Request) -> dict[str, Any]:
            given["messages"] = list(sent.messages)
            if sent is not request:
                given.update(tools=list(sent.tools) or None, schema=sent.schema, tool_choice=sent.tool_choice)
            return self.model.answer({name: value for name, value in given.items() if value is not None})

        if attachments.has_files(request):
            return await attachments.answer_with_files(ctx, request, None, answer)
        return await answer(request)

    @capability
    async def embed(
        self,
        texts: list[str],
        dimensions: int | None = None,
        limit: dict[str, int] | None = None,
        task: str = "",
        title: str = "",
    ) -> dict[str, Any]:
        arguments = {"texts": texts, "dimensions": dimensions, "task": task, "title": title}
        return self.model.vectors(
            {name: value for name, value in arguments.items() if value not in (None, "")}
        )

    async def handle_stream(
        self, capability: str, arguments: dict[str, Any], ctx: Context
    ) -> AsyncGenerator[Any]:
        """Serve `chat_stream`: yield the text word by word, and the complete answer last."""
        if capability != "chat_stream":
            raise unknown_capability(type(self), capability)
        with admitted(current_turn(), spec := self.capabilities["chat"]):
            answer = await self.chat(**spec.bind(arguments), ctx=ctx)
        for word in _WORDS.findall(answer["text"]):
            yield {"delta": word}
        yield answer
