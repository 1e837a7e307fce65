"""The plan's model, other agents' capabilities and a graph's values in LangChain's types: chat model, tools, messages.

Models and tools are made before there is a turn, at the top of an author's module or when a graph is built. They find the
current turn when they are called.
"""

from __future__ import annotations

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

from ..base.ids import WORKSPACE
from ..errors import UsageError
from ..models.input.model_tools import Tool
from .chat_completions import arguments_of
from .errors import Interrupted
from .hosted_search import CALL, annotations_of, search_call_of
from .langgraph_by_hand import bare_tools
from .langgraph_run import graph_run
from .recorded_call import OF_AN_AGENT, OF_WORKSPACE
from .turn_limits import current_turn_limits

# In a message's `additional_kwargs`, which a checkpoint keeps: the fields that the endpoint wants back with the next question.
AS_IT_CAME = "aip_message"
# Blocks of an answer that only repeat its tool calls or tell of its searches.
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
    """A model of the plan: by default the one that the agent of this graph is configured with."""

    plan_name: str = ""
    # As the stand-in for a vendor's model (`langchain_requests.py`):
    settings: dict[str, Any] = Field(default_factory=dict)
    blocks: str = ""  # `responses` or `messages`: the code expects `content` as a list of blocks of that API.
    has_parsed: bool = False  # The parser wants the value of the answer beside its text.
    gives_output: bool = False  # Its tool call is structured output, which nothing carries out.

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
            ) as error:  # Arguments that are no JSON: the graph decides what it tells the model.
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
        """A node may carry out a call by itself, unless only a `ToolNode` of its graph can run that tool."""
        if answer["tool_calls"] and not self.gives_output:
            left = set[str]()
            if graph := graph_run(config := var_child_runnable_config.get() or {}):
                node = config.get("metadata", {}).get("langgraph_node", "")
                left = graph.tools.keys() - bare_tools(graph, node)
            await current_turn_limits().admit(answer, list(left))

    def _content(self, text: str, part: Mapping[str, Any], arguments: Mapping[str, Any]) -> Any:
        """The `content` for an answer, or for a part of a streamed one."""
        if not self.blocks:
            return text
        has_sources = "sources" in part and arguments.get("web_search", {}).get("sources")
        blocks = [search_call_of(part)] if has_sources else []
        if text or "citations" in part:
            blocks.append({"type": "text", "text": text, "annotations": annotations_of(part)})
        if self.blocks == "messages" and "citations" in part:
            blocks[-1]["citations"] = [
                {"type": "web_search_result_location", **one} for one in part["citations"]
            ]
        return blocks + [
            {
                "type": "function_call",
                "call_id": one["id"],
                "name": one["name"],
                "arguments": one["arguments"],
            }
            for one in part.get("tool_calls", ())
        ]

    def _about(self, part: Mapping[str, Any]) -> dict[str, Any]:
        """Fields of `response_metadata`. By `model_provider`, LangChain reads the blocks for `content_blocks`."""
        found = {name: part[name] for name in ("citations", "sources") if name in part}
        return found | ({"model_provider": "openai"} if self.blocks else {})

    def _beside(self, answer: Mapping[str, Any]) -> dict[str, Any]:
        return _kept(answer) | ({"parsed": answer["parsed"]} if self.has_parsed else {})

    def bind_tools(
        self,
        tools: Sequence[dict[str, Any] | type | Callable[..., Any] | BaseTool],
        *,
        tool_choice: Any = None,
        **kwargs: Any,
    ) -> Runnable[Any, AIMessage]:
        wanted = [convert_to_openai_tool(tool) for tool in tools]
        return self.bind(tools=wanted, tool_choice=tool_choice_of(tool_choice), **kwargs)

    def with_structured_output(
        self, schema: dict[str, Any] | type, *, include_raw: bool = False, **kwargs: Any
    ) -> Runnable[Any, Any]:
        """Ask for a value that fits a schema. The model agent checks it, and lets it be repaired once."""
        if include_raw or kwargs:
            raise UsageError(
                f"with_structured_output: the plan's model takes the schema alone, not {['include_raw', *kwargs]}"
            )
        wanted = convert_to_json_schema(schema)
        parser: Any = JsonOutputParser()
        if isinstance(schema, type) and hasattr(schema, "model_validate"):
            parser = PydanticOutputParser(pydantic_object=schema)
        form = {"type": "json_schema", "json_schema": {"name": "answer", "schema": wanted}}
        asked: Runnable[Any, Any] = self.bind(response_format=form) | parser
        return asked


def tools_of(offered: Mapping[str, Tool]) -> list[BaseTool]:
    """Capabilities of other agents, as tools of a graph."""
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
    """The choice in the endpoints' form: LangChain writes `any` or True for "some tool", and a tool's bare name for that one."""
    if choice in ("any", True):
        return "required"
    if not choice:
        return None
    if isinstance(choice, str) and choice not in ("auto", "none", "required"):
        return {"type": "function", "function": {"name": choice}}
    return choice


def _arguments(messages: list[BaseMessage], stop: list[str] | None, more: dict[str, Any]) -> dict[str, Any]:
    # Names that begin with `ls_` are LangSmith's own notes.
    known = {name: value for name, value in more.items() if not name.startswith("ls_")}
    for message in messages:
        if (kept := message.additional_kwargs.get(AS_IT_CAME)) is not None:
            current_turn_limits().extra_fields.add(kept)
    return arguments_of(
        {
            "messages": convert_to_openai_messages([*map(said, messages)]),
            **known,
            "stop": stop or known.get("stop"),
        }
    )


def said(message: Any) -> Any:
    """A message without the blocks that chat completions have no place for."""
    if not isinstance(message, AIMessage) or isinstance(message.content, str):
        return message
    if not message.response_metadata.keys() & {"model_provider", "output_version"}:
        return message  # The code has written it, and may have its tool calls only there.
    kept = [one for one in message.content if isinstance(one, str) or one.get("type") not in NOT_SAID]
    return message.model_copy(update={"content": kept})


def _kept(answer: Mapping[str, Any]) -> dict[str, Any]:
    kept = current_turn_limits().extra_fields.of(answer)
    return {} if kept is None else {AS_IT_CAME: dict(kept)}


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
            type="tool_call_chunk", id=call["id"], name=call["name"], args=call["arguments"], index=index
        )
        for index, call in enumerate(part["tool_calls"])
    ]
    return AIMessageChunk(
        content="",
        tool_call_chunks=calls,
        usage_metadata=_usage(part),
        response_metadata={"finish_reason": part["finish"], "usd_micro": part["usage"]["usd_micro"]},
    )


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
    """The usage of the streamed answers in the values of a graph of messages."""
    used = Counter[str]()
    found = values.get("messages") if isinstance(values, dict) else None
    for message in found if isinstance(found, list) else ():
        if isinstance(message, AIMessage) and (usage := message.usage_metadata):
            used.update(input_tokens=usage["input_tokens"], output_tokens=usage["output_tokens"], requests=1)
            used.update(tokens=usage["total_tokens"], usd_micro=message.response_metadata.get("usd_micro", 0))
    return used


def final_answer(outcome: dict[str, Any]) -> Any:
    """The answer of a graph of messages: its last message, or its structured response."""
    if outcome["interrupts"]:
        raise Interrupted(
            "the graph waits for a person", thread=outcome["thread"], interrupts=outcome["interrupts"]
        )
    output = outcome["output"]
    if isinstance(output, dict) and output.get("structured_response") is not None:
        return output["structured_response"]
    if not isinstance(output, dict) or not output.get("messages"):
        raise UsageError("this graph does not answer with messages", hint="call `invoke` with its own input")
    return convert_to_openai_messages([said(output["messages"][-1])])[-1]["content"]


def output_values(graph: Any, values: Any) -> Any:
    """The graph's values that are in its output channels."""
    channels = graph.output_channels
    if isinstance(values, dict) and not isinstance(channels, str):
        values = {name: value for name, value in values.items() if name in channels}
    return plain_values(values)


def stream_parts(mode: str, event: Any) -> list[dict[str, Any]]:
    """An event of LangGraph's stream as parts of the agent's."""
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
    """Turn messages into `{"role", "content"}`, which expressions of a plan can read, and leave the rest as it is."""
    if isinstance(value, BaseMessage):
        return convert_to_openai_messages(said(value))
    if isinstance(value, dict):
        return {name: plain_values(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain_values(item) for item in value]
    return value
