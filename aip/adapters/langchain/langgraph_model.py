"""Exposes the plan's model as a LangChain chat model and capabilities as LangChain tools, and converts a graph's values.

Models and tools are created before any turn exists, at import time or when a graph is built. They look up the current turn when
they are called.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Any

from langchain_core.callbacks import AsyncCallbackManagerForLLMRun, CallbackManagerForLLMRun
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, convert_to_openai_messages
from langchain_core.messages.ai import UsageMetadata
from langchain_core.messages.tool import ToolCallChunk
from langchain_core.output_parsers import JsonOutputParser, PydanticOutputParser
from langchain_core.output_parsers.openai_tools import make_invalid_tool_call, parse_tool_call
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.runnables import Runnable
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.utils.function_calling import convert_to_json_schema, convert_to_openai_tool
from pydantic import Field

from ...base.ids import WORKSPACE
from ...errors import UsageError
from ...models.input.model_tools import Tool
from ..calls.recorded_call import OF_AN_AGENT, OF_WORKSPACE
from ..calls.turn_limits import current_turn_limits
from ..errors import Interrupted
from ..vendors.chat_completions import arguments_of
from ..vendors.hosted_search import CALL, annotations_of, search_call_of
from .langgraph_by_hand import bare_tools
from .langgraph_run import graph_run

# The key in a message's `additional_kwargs` for the fields that the endpoint expects back. Checkpoints preserve it.
AS_IT_CAME = "aip_message"
# Content blocks of these types are not part of a model's text. They repeat its tool calls or describe its web searches.
NOT_SAID = (
    CALL,
    "server_tool_call",
    "server_tool_result",
    "function_call",
    "tool_call",
    "tool_call_chunk",
    "invalid_tool_call",
)


class PlanModel(BaseChatModel):
    """A LangChain chat model that calls one of the plan's models, by default the one configured for the graph's agent."""

    plan_name: str = ""
    # The fields below are set when this replaces a vendor's model (`langchain_requests.py`).
    settings: dict[str, Any] = Field(default_factory=dict)
    # `responses` or `messages` if the code expects `content` as a list of blocks in that API's format.
    blocks: str = ""
    has_parsed: bool = False  # Whether the output parser expects the parsed value next to the text.
    gives_output: bool = False  # Whether a tool call is only structured output, and is never executed.

    @property
    def _llm_type(self) -> str:
        return "aip"

    def _generate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        return current_turn_limits().from_thread(self._agenerate(messages, stop, None, **kwargs))

    async def _agenerate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        turn = current_turn_limits()
        arguments = _arguments(messages, stop, self.settings | kwargs)
        answer = await turn.chat(arguments, self.plan_name)
        await self._admit(answer)
        good, bad = [], []
        for call in _raw_calls(answer):
            try:
                good.append(parse_tool_call(call, return_id=True))
            except (
                ValueError
            ) as error:  # The arguments are not valid JSON. The graph decides what to tell the model.
                bad.append(make_invalid_tool_call(call, str(error)))
        message = AIMessage(
            additional_kwargs=self._beside(answer),
            content=self._content(answer["text"], answer, arguments),
            tool_calls=good,
            invalid_tool_calls=bad,
            usage_metadata=_usage(answer),
            response_metadata={"finish_reason": answer["finish"], "model_name": self.plan_name or turn.model}
            | self._about(answer),
        )
        return ChatResult(generations=[ChatGeneration(message=message)])

    async def _astream(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> AsyncIterator[ChatGenerationChunk]:
        arguments = _arguments(messages, stop, self.settings | kwargs)
        async with aclosing(current_turn_limits().chat_stream(arguments, self.plan_name)) as parts:
            async for part in parts:
                chunk = ChatGenerationChunk(message=_chunk(part))
                chunk.message.response_metadata |= self._about(part)
                if self.blocks:
                    chunk.message.content = [
                        {**block, "index": 0 if block["type"] == "text" else place}
                        for place, block in enumerate(
                            self._content(part.get("delta", ""), part, arguments), 1
                        )
                    ]
                if "delta" not in part:
                    await self._admit(part)
                    chunk.message.additional_kwargs = self._beside(part)
                if run_manager is not None:
                    await run_manager.on_llm_new_token(part.get("delta", ""), chunk=chunk)
                yield chunk

    async def _admit(self, answer: Mapping[str, Any]) -> None:
        """Apply the policy rules to the tool calls in a model's `answer`, since any graph node might execute those calls.

        A call is skipped if a `ToolNode` is the only way to run its tool. The guard checks that call when the `ToolNode` runs.
        """
        if answer["tool_calls"] and not self.gives_output:
            left = set[str]()
            if graph := graph_run(config := var_child_runnable_config.get() or {}):
                node = config.get("metadata", {}).get("langgraph_node", "")
                left = graph.tools.keys() - bare_tools(graph, node)
            await current_turn_limits().admit(answer, list(left))

    def _content(self, text: str, part: Mapping[str, Any], arguments: Mapping[str, Any]) -> Any:
        """Build the message `content` for an answer, or for one part of a streamed answer."""
        if not self.blocks:
            return text
        has_sources = "sources" in part and arguments.get("web_search", {}).get("sources")
        blocks = [search_call_of(part)] if has_sources else []
        if text or "citations" in part:
            blocks.append({"type": "text", "text": text, "annotations": annotations_of(part)})
        if self.blocks == "messages" and "citations" in part:
            blocks[-1]["citations"] = [
                {"type": "web_search_result_location", **cited} for cited in part["citations"]
            ]
        return blocks + [
            {
                "type": "function_call",
                "call_id": call["id"],
                "name": call["name"],
                "arguments": call["arguments"],
            }
            for call in part.get("tool_calls", ())
        ]

    def _about(self, part: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extra `response_metadata` fields. LangChain uses `model_provider` to parse `content_blocks`."""
        metadata = {name: part[name] for name in ("citations", "sources") if name in part}
        return metadata | ({"model_provider": "openai"} if self.blocks else {})

    def _beside(self, answer: Mapping[str, Any]) -> dict[str, Any]:
        return _kept(answer) | ({"parsed": answer["parsed"]} if self.has_parsed else {})

    def bind_tools(
        self,
        tools: Sequence[dict[str, Any] | type | Callable[..., Any] | BaseTool],
        *,
        tool_choice: Any = None,
        **kwargs: Any,
    ) -> Runnable[Any, AIMessage]:
        specs = [convert_to_openai_tool(tool) for tool in tools]
        return self.bind(tools=specs, tool_choice=tool_choice_of(tool_choice), **kwargs)

    def with_structured_output(
        self, schema: dict[str, Any] | type, *, include_raw: bool = False, **kwargs: Any
    ) -> Runnable[Any, Any]:
        """Request output that matches a schema. The model agent validates the output and allows one repair attempt."""
        if options := ["include_raw", *kwargs] if include_raw else list(kwargs):
            raise UsageError(
                f"with_structured_output: the plan's model takes only a schema, not the options {options}"
            )
        json_schema = convert_to_json_schema(schema)
        parser: Any = JsonOutputParser()
        if isinstance(schema, type) and hasattr(schema, "model_validate"):
            parser = PydanticOutputParser(pydantic_object=schema)
        form = {"type": "json_schema", "json_schema": {"name": "answer", "schema": json_schema}}
        chain: Runnable[Any, Any] = self.bind(response_format=form) | parser
        return chain


def tools_of(offered: Mapping[str, Tool]) -> list[BaseTool]:
    """Wrap capabilities of other agents as LangChain tools."""
    return [_tool(tool) for tool in offered.values()]


def _tool(tool: Tool) -> BaseTool:
    async def use(**arguments: Any) -> str:
        return await current_turn_limits().call_tool(tool.name, arguments)

    def use_from_thread(**arguments: Any) -> str:
        return current_turn_limits().from_thread(use(**arguments))

    return StructuredTool(
        name=tool.name,
        description=tool.doc,
        args_schema={"title": tool.name, "properties": {}, **tool.schema},
        func=use_from_thread,
        coroutine=use,
        metadata={OF_AN_AGENT: True} | ({OF_WORKSPACE: True} if tool.agent == WORKSPACE else {}),
    )


def tool_choice_of(choice: Any) -> Any:
    """Convert a LangChain tool choice to OpenAI's format. `any` or True requires some tool; a bare name requires that tool."""
    if choice in ("any", True):
        return "required"
    if not choice:
        return None
    if isinstance(choice, str) and choice not in ("auto", "none", "required"):
        return {"type": "function", "function": {"name": choice}}
    return choice


def _arguments(messages: list[BaseMessage], stop: list[str] | None, more: dict[str, Any]) -> dict[str, Any]:
    # Options that begin with `ls_` are LangSmith metadata.
    options = {name: value for name, value in more.items() if not name.startswith("ls_")}
    for message in messages:
        if (original := message.additional_kwargs.get(AS_IT_CAME)) is not None:
            current_turn_limits().extra_fields.add(original)
    answered = {getattr(message, "tool_call_id", "") for message in messages}
    return arguments_of(
        {
            "messages": convert_to_openai_messages(
                [said(_with_invalid(message, answered)) for message in messages]
            ),
            **options,
            "stop": stop or options.get("stop"),
        }
    )


def _with_invalid(message: BaseMessage, answered: set[str]) -> BaseMessage:
    """Add the invalid calls that have an answer to a message's calls, since endpoints refuse a result without its call."""
    if not isinstance(message, AIMessage):
        return message
    calls = [{**call, "args": {}} for call in message.invalid_tool_calls if call["id"] in answered]
    return message.model_copy(update={"tool_calls": [*message.tool_calls, *calls]}) if calls else message


def said(message: Any) -> Any:
    """Return the message without the content blocks that chat completions cannot represent."""
    if not isinstance(message, AIMessage) or isinstance(message.content, str):
        return message
    if not message.response_metadata.keys() & {"model_provider", "output_version"}:
        return message  # Application code built this message, and its tool calls may exist only as blocks.
    blocks = [
        block for block in message.content if isinstance(block, str) or block.get("type") not in NOT_SAID
    ]
    return message.model_copy(update={"content": blocks})


def _kept(answer: Mapping[str, Any]) -> dict[str, Any]:
    original = current_turn_limits().extra_fields.of(answer)
    return {} if original is None else {AS_IT_CAME: dict(original)}


def _raw_calls(answer: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {"id": call["id"], "function": {"name": call["name"], "arguments": call["arguments"] or "{}"}}
        for call in answer["tool_calls"]
    ]


def _chunk(part: Mapping[str, Any]) -> AIMessageChunk:
    if "delta" in part:
        return AIMessageChunk(content=part["delta"])
    calls = [
        ToolCallChunk(
            type="tool_call_chunk",
            id=call["id"],
            name=call["name"],
            args=_uncompleted(call["arguments"]),
            index=index,
        )
        for index, call in enumerate(part["tool_calls"])
    ]
    return AIMessageChunk(
        content="",
        tool_call_chunks=calls,
        usage_metadata=_usage(part),
        response_metadata={"finish_reason": part["finish"], "usd_micro": part["usage"]["usd_micro"]},
    )


def _uncompleted(arguments: str) -> str:
    """Quote arguments that are not JSON, so that their call is invalid. LangChain would complete a cut text, and run the tool."""
    try:
        json.loads(arguments or "{}", strict=False)
    except ValueError, RecursionError:
        return json.dumps(arguments, ensure_ascii=False)
    return arguments


def _usage(answer: Mapping[str, Any]) -> UsageMetadata:
    usage = answer["usage"]
    return UsageMetadata(
        input_tokens=usage["input_tokens"],
        output_tokens=usage["output_tokens"],
        total_tokens=usage["tokens"],
        input_token_details={
            "cache_read": usage.get("cached_tokens", 0),
            "cache_creation": usage.get("cache_write_tokens", 0),
        },
    )


# Values of a graph ------------------------------------------------------------------------------------------------------


def usage_in(values: Any) -> Counter[str]:
    """Sum the usage of the streamed answers in a message graph's state."""
    used = Counter[str]()
    messages = values.get("messages") if isinstance(values, dict) else None
    for message in messages if isinstance(messages, list) else ():
        if isinstance(message, AIMessage) and (usage := message.usage_metadata):
            used.update(input_tokens=usage["input_tokens"], output_tokens=usage["output_tokens"], requests=1)
            used.update(tokens=usage["total_tokens"], usd_micro=message.response_metadata.get("usd_micro", 0))
    return used


def final_answer(outcome: dict[str, Any]) -> Any:
    """Return a message graph's answer: its structured response if it has one, otherwise its last message."""
    if outcome["interrupts"]:
        raise Interrupted(
            "there is no answer yet: the graph waits for a person",
            thread=outcome["thread"],
            interrupts=outcome["interrupts"],
        )
    output = outcome["output"]
    if isinstance(output, dict) and output.get("structured_response") is not None:
        return output["structured_response"]
    if not isinstance(output, dict) or not output.get("messages"):
        raise UsageError("this graph does not answer with messages", hint="call `invoke` with its own input")
    return convert_to_openai_messages([said(output["messages"][-1])])[-1]["content"]


def output_values(graph: Any, values: Any) -> Any:
    """Return the values of the graph's output channels."""
    channels = graph.output_channels
    if isinstance(values, dict) and not isinstance(channels, str):
        values = {name: value for name, value in values.items() if name in channels}
    return plain_values(values)


def stream_parts(mode: str, event: Any) -> list[dict[str, Any]]:
    """Convert a LangGraph stream event to parts of the agent's stream."""
    if mode == "updates":
        return [
            {"node": node, "update": plain_values(update)}
            for node, update in event.items()
            if node != "__interrupt__"
        ]
    if mode == "messages":
        message, about = event
        text = message.text if isinstance(message, AIMessageChunk) else ""
        return [{"delta": str(text), "node": about["langgraph_node"]}] if text else []
    return [{"custom": plain_values(event)}]


def plain_values(value: Any) -> Any:
    """Convert messages to `{"role", "content"}` dicts, which plan expressions can read. Other values are unchanged."""
    if isinstance(value, BaseMessage):
        return convert_to_openai_messages(said(value))
    if isinstance(value, dict):
        return {name: plain_values(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain_values(item) for item in value]
    return value
