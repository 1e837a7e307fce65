"""`LLMAgent`: an agent that calls a model and runs the model's tool calls, within a step limit, a budget and the guard.

A plan can define such an agent without any code:

    agents:
      analyst:
        use: aip.models:LLMAgent
        config:
          instructions: You read papers and answer in one paragraph.
          model: writer                                  # a name in the plan's `models`
          tools: [researcher.web.search, tools.git]      # capabilities of other agents, tools of outside servers
          team: [checker]                                # agents that it may delegate to (`team.py`)
          steps_max: 6
          budget: {usd_micro: 20000}                     # for answering one prompt

A subclass can define it too. The model may then also call the class's own capabilities, and any plain functions in `tools`:

    class Analyst(aip.LLMAgent):
        instructions = "You answer with numbers."
        model = "writer"
        temperature = 0.2                                # every key of `config` can be an attribute

        @aip.capability
        async def average(self, numbers: list[float]) -> float:
            \"\"\"The mean of some numbers.\"\"\"
            return sum(numbers) / len(numbers)

An *ask* is one call of `ask` or `ask_stream`. During an ask, the agent calls its model, makes the requested tool calls, and
returns their results to the model. This repeats until the model answers or an error ends the ask. Every tool call is sent as a
message, even a call of the agent's own capability. So the guard checks each call. The caller's budget pays for each model call,
up to the agent's `budget` setting.

An ask is durable: it survives a crash, and a wait for a person's answer or approval. The agent then replays the recorded
answers of its model and tools, and continues from there (`runtime/durable/recorder.py`). An ask also survives a full context
window (`input/window.py`) and a tool server that is down (`input/tool_list.py`).

In a chat the broker keeps the conversation, and `ask_stream` gets it as `history` (docs/guides/chat.md). `memory.turns_max`
limits how many earlier turns the model sees. With that setting, the agent also remembers prompts and answers outside a chat
(`conversation.py`).

`AskLimits` checks each tool call before it is made, and ends loops (`ask_limits.py`).

Some failures of a tool call end the ask: a spent budget, a kill order, a cancellation, a lost process, or an effect with an
unknown outcome. Other failures are shown to the model, which can then try something else. AIP does not promise that a model
follows its instructions. The tool list and the guard decide what the model can do. No text in the model's input can change
either of them.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from typing import Any, ClassVar, Literal, NamedTuple

from ..agent import Agent, Context, add_functions, capability, turn_of
from ..agent.files import attached, report_left_out
from ..base.ids import WORKSPACE, levels_below
from ..base.signatures import signature_of
from ..errors import AIPError, NotFound, UsageError
from ..file import LEFT_OUT, File
from ..runtime.durable.recorder import WAITS
from ..runtime.durable.turn_keys import Scope
from ..runtime.guard.conversations import conversation_owner
from ..runtime.guard.correction import note_for_model
from ..runtime.turns.durable_turn import DurableTurn
from . import chat, structured_output
from .ask_limits import (
    CALLS_AT_ONCE_MAX as CALLS_AT_ONCE_MAX,
    AskLimits as AskLimits,
    CheckedCall as CheckedCall,
)
from .conversation import Conversation
from .errors import (
    AskFailed as AskFailed,
    BadArguments as BadArguments,
    Looped as Looped,
    PromptTooLong,
    StepsExhausted as StepsExhausted,
    Unstructured,
)
from .input.chat_history import (
    CUT_MARK,
    NOT_OF_USER,
    SHORTENED,
    Details,
    Exchange,
    History,
    alternating,
    greeting_in,
    state_of,
    without_chat,
)
from .input.model_tools import (
    KEPT_CHARS_MAX,
    TOOLS_MAX,
    Found,
    Pictures,
    Tool,
    offered,
    references,
    result_text,
)
from .input.reading_tools import Library, is_reading_tool
from .input.tool_list import ToolList
from .input.window import READ, READ_TOOL, WINDOW_BYTES_MAX, Window, room_bytes, size_bytes
from .input.workspace_tools import attach, attachments_of, without_undone
from .llm_settings import (
    BYTES_MAX,
    CLASS_SETTINGS,
    NOT_SETTINGS,
    NOT_SHARED,
    SHARED,
    LLMConfig,
    attributes_of,
    settings_of,
    warn_of_attribute,
)
from .long_term_memory import (
    QUESTION_CHARS_MAX as QUESTION_CHARS_MAX,
    REMEMBERED_BYTES_MAX as REMEMBERED_BYTES_MAX,
    keep,
    recalled,
    with_remembered as with_remembered,
)
from .summary import FAILURES_MAX, INCOMPLETE, Summariser
from .team import TEAM, AskBudget, Children, Handover, Team

CALL_S_MAX = 86_400.0  # The time limit of a model call, unless its turn ends earlier.


class LLMAgent(Agent):
    """An agent that answers with a language model and calls tools."""

    keeps_conversation: ClassVar[bool] = True
    # The system prompt: a string, or a function or method that takes the context and is called for each prompt.
    instructions: ClassVar[Any] = ""
    model: ClassVar[str] = ""  # A name in the plan's `models`.
    # The model's tools: Python functions, and the names of other agents and MCP servers.
    tools: ClassVar[Sequence[str | Callable[..., Any]]] = ()
    output: ClassVar[Any] = None  # A JSON Schema, or a type that pydantic knows.

    Config: ClassVar[Any] = LLMConfig
    config: LLMConfig
    _is_set_up = False

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        add_functions(cls, cls.tools)
        own = cls.on_start  # `on_start` may be inherited from a mixin that is not an `LLMAgent`.
        if "on_start" not in vars(cls) and any(
            issubclass(base, LLMAgent) and base.on_start is own for base in cls.__bases__
        ):
            return

        # Authors often omit `super().on_start(ctx)`, since a plain agent does not need it. So wrap the subclass's `on_start`,
        # and run the base class's setup if it was skipped.
        @functools.wraps(own)
        async def on_start(self: LLMAgent, ctx: Context) -> None:
            await own(self, ctx)
            if not self._is_set_up:
                await LLMAgent.on_start(self, ctx)

        cls.on_start = on_start  # type: ignore[method-assign]

    async def on_start(self, ctx: Context) -> None:
        kind = type(self)
        configured = self.config.model_fields_set
        of_class = settings_of(kind, [name for name in CLASS_SETTINGS if name not in configured], ctx)
        self._has_team_of_class = "team" in of_class
        config = self.config = self.config.model_copy(update=of_class)
        # `NOT_SETTINGS` lists the names of other frameworks' settings. Such an attribute causes a warning and not an error,
        # since the subclass may use it for its own purposes.
        for name in attributes_of(kind, NOT_SETTINGS):
            ctx.log.warning(
                "%s.%s is not a setting of an LLMAgent: write %s", kind.__name__, name, NOT_SETTINGS[name]
            )
        memory = config.memory
        is_unstated = memory.recall and memory.name and "per_person" not in memory.model_fields_set
        if is_unstated and conversation_owner(ctx.agent):
            raise UsageError(SHARED % (kind.__name__, memory.name), hint=NOT_SHARED)
        self._instructions = _instructions_of(self) if config.instructions is None else config.instructions
        model = config.model or kind.model
        if not model:
            raise UsageError(
                f"{kind.__name__} has no model", hint="name one of the plan's models: `model: writer`"
            )
        if config.memory.turns_max and hasattr(kind, "State"):
            raise UsageError(
                f"{kind.__name__} declares a State, which conflicts with `memory.turns_max`: both use the agent's one checkpoint",
                hint="leave one of them out: a chat needs no `memory.turns_max`",
            )
        self._model = model if "/" in model or model.startswith("models.") else f"models.{model}"
        self._tool_list = ToolList(references(kind.tools if config.tools is None else config.tools), self)
        self._output = structured_output.Output(config.output or kind.output)
        self._schema = self._output.schema
        self._own_tools = self._own()
        self._members: list[Found] | None = None
        self._team = Team(ctx.agent, config.team, config.depth_max, config.children_max)
        self._is_child = levels_below(ctx.agent) is not None
        self._memory = self._new_conversation()
        self._memory.restore(ctx.restored)
        self._has_talked = ctx.restored is not None
        self._refused_bytes = 0  # The size of the last request that was too long for the model.
        self._summariser = Summariser()
        self._is_set_up = True

    def _new_conversation(self) -> Conversation:
        memory = self.config.memory
        if memory.summary and memory.turns_max:  # Keep extra turns until a later call summarises them.
            return Conversation(memory.turns_max + FAILURES_MAX, BYTES_MAX)
        return Conversation(memory.turns_max, memory.bytes_max)

    @capability(durable=True)
    async def ask(self, prompt: str, ctx: Context, files: Sequence[File] = ()) -> Any:
        """Answer a question, with tools if need be: text, or the value that the output schema asks for."""
        prompt = await attached(turn_of(ctx), prompt, files, self)
        async with aclosing(self._ask(prompt, ctx, streamed=False)) as parts:
            async for part in parts:
                if "answer" in part:
                    report_left_out(ctx, gaps := part.get("left_out", ()))
                    if (
                        self._is_child and self._schema is None
                    ):  # The lead's model reads nothing but the answer.
                        return part["answer"] + "".join(f"\n\n[{LEFT_OUT}{gap}]" for gap in gaps)
                    return part["answer"]
        raise AssertionError("`_ask` ended with neither an answer nor an error")

    @capability(durable=True)
    async def ask_stream(
        self,
        prompt: str,
        ctx: Context,
        history: list[dict[str, Any]] | None = None,
        tool_choice: Literal["auto", "none"] = "auto",
    ) -> AsyncGenerator[dict[str, Any]]:
        """Answer as it is written: `{"delta"}` of texts, `{"tool", "result"}` of calls, `{"answer", "usage", "steps"}` last."""
        async with aclosing(
            self._ask(prompt, ctx, streamed=True, history=history, acts=tool_choice != "none")
        ) as parts:
            async for part in parts:
                if history is not None:
                    yield part
                elif plain := without_chat(part):
                    yield plain

    @capability
    async def clear_conversation(self, ctx: Context) -> int:
        """Forget the earlier prompts and answers of this conversation, and return how many turns it had."""
        turns = len(self._memory)
        # The conversation is checkpointed only if `turns_max` is set. Otherwise the checkpoint may hold a subclass's own state,
        # and must not be overwritten.
        if self.config.memory.turns_max:
            empty = self._new_conversation()
            empty.cleared_at_s = time.time()
            await ctx.checkpoint(empty.to_state())
            self._memory, self._has_talked = empty, True
        return turns

    async def _ask(
        self, prompt: str, ctx: Context, *, streamed: bool, history: History | None = None, acts: bool = True
    ) -> AsyncGenerator[dict[str, Any]]:
        down: list[str] = []
        tools, spent = await self._tools(ctx, down), _Spent(self.config.budget)
        gaps = await attach(ctx, tools, prompt, history)
        children = await Children.open(self._team, ctx, self.config.budget)
        try:
            with children.within_budget():
                async with aclosing(
                    self._loop(prompt, ctx, tools, children, spent, streamed, history, acts, down)
                ) as parts:
                    async for part in parts:
                        if "answer" in part:
                            await self._report(ctx, spent)
                            part.update({"left_out": [*part.get("left_out", ()), *gaps]} if gaps else {})
                        yield part
        except (AIPError, asyncio.CancelledError) as error:
            # Report the model cost after an error. Also report it if this turn was cancelled in order to wait, for example for
            # an approval.
            if isinstance(error, AIPError) or isinstance(getattr(turn_of(ctx), "stopped", None), WAITS):
                await self._report(ctx, spent)
            raise

    async def _report(self, ctx: Context, spent: _Spent) -> None:
        """If this agent is a child in a team, write the model cost of its attempts to the audit log, for the trace."""
        if self._is_child:
            used = spent.as_json()
            try:
                await ctx.note("team.spent", {unit: used[unit] for unit in ("tokens", "usd_micro")})
            except AIPError as error:
                ctx.log.warning("its cost is missing in the trace: %s", error.message)

    async def _loop(
        self,
        prompt: str,
        ctx: Context,
        tools: Mapping[str, Tool],
        children: Children,
        spent: _Spent,
        streamed: bool,
        history: History | None,
        acts: bool,
        down: Sequence[str],
    ) -> AsyncGenerator[dict[str, Any]]:
        effects = {spec.name for spec in self.capabilities.values() if spec.terms.effect}
        allowed, pictures = dict(tools) if acts else {}, Pictures()
        limits = AskLimits(allowed, self.config.steps_max, self.config.repeats_max, effects)
        memory, offer = self.config.memory, [tool.as_json() for tool in tools.values()]
        is_own = self._is_own(history, ctx)
        earlier, prompt, saved = (
            self._own_turns(history, prompt) if is_own else self._given_turns(history or [], prompt)
        )
        earlier = without_undone(earlier, tools) if history else earlier
        full_prompt = with_remembered(prompt, await recalled(memory, prompt, ctx))
        request: dict[str, Any] = {"tools": offer} if tools else {"schema": self._schema}
        request |= {"tool_choice": "none"} if tools and not acts else {}
        window = Window(
            await self._opening(ctx, down),
            saved.summary if memory.summary else "",
            earlier,
            prompt,
            full_prompt,
            size_bytes(offer),
        )
        window.has_gap = self._memory.has_gap if is_own else history is not None and SHORTENED in ctx.labels
        window.greeting = "" if self._memory.cleared_at_s else greeting_in(history)
        window.is_conversation = bool(memory.turns_max) or "turns_max" not in memory.model_fields_set
        if memory.summary or not is_own:
            turns_max = memory.turns_max if "turns_max" in memory.model_fields_set else len(earlier)
            bytes_max = (
                memory.bytes_max if is_own or "bytes_max" in memory.model_fields_set else WINDOW_BYTES_MAX
            )
            window.bound_turns(turns_max, bytes_max, halves=memory.summary)
        # Streamed output could not be repaired to fit a schema.
        streams = streamed and (self._schema is None or bool(tools))
        library, left_out = Library(ctx, tools), dict[str, None]()
        handover = Handover(attachments_of(prompt, history))
        while True:
            limits.begin_step()
            library.note(messages := window.messages())
            reading = library.offered(list(tools), messages) if acts else {}
            allowed |= reading
            step = (
                {**request, "tools": [*offer, *(tool.as_json() for tool in reading.values())]}
                if reading
                else request
            )
            # If the model's only tools are those for reading linked files, forbid tool calls on the last step. The model must
            # then answer.
            if reading and not tools and limits.steps == limits.steps_max:
                step["tool_choice"] = "none"
            await ctx.progress(limits.steps / (limits.steps_max + 1), f"step {limits.steps}")
            answer: dict[str, Any] = {}
            async with aclosing(self._think(children.ctx, window, step, spent, pictures, streams)) as parts:
                async for part in parts:
                    if "delta" not in part:
                        answer = part
                    # With an output schema, withhold deltas until the answer is validated.
                    elif self._schema is None:
                        yield part
            yield {"spent": spent.in_detail()}
            left_out |= dict.fromkeys(answer.get("left_out", ()))
            calls = tuple(chat.ToolCall(**call) for call in answer["tool_calls"])
            if not calls:
                break
            if acts and any(call.name == READ for call in calls):
                allowed.setdefault(READ, _READ)
            checked, results = await handover.marked(ctx, limits.check(calls)), [""] * len(calls)
            called = [allowed[call.name].capability for call in calls if call.name in allowed]
            if len(called) < len(calls) and isinstance(durable := turn_of(ctx), DurableTurn):
                durable.check_tools(called)
            for place, call in enumerate(calls):
                announced = {
                    "id": call.id,
                    "name": call.name,
                    "arguments": chat.object_in(call.arguments or "{}") or {},
                }
                tool = checked[place].tool
                is_effect = tool and (tool.writes or (tool.agent == "" and tool.capability in effects))
                yield {
                    "call": announced,
                    **({"effect": True} if is_effect else {}),
                    **_extra_of(answer["message"], place),
                }
            async with aclosing(
                self._act(ctx, children, limits, checked, pictures, window, library)
            ) as ended:
                async for place, results[place] in ended:
                    # In a chat, yield each result at once, so that it is saved even if the turn is stopped later.
                    if history is not None:
                        yield {"tool": calls[place].name, "result": results[place], "id": calls[place].id}
            read = zip(calls, limits.end_step(checked, results), strict=True)
            window.add_round(
                answer["message"],
                ({"role": "tool", "tool_call_id": call.id, "content": result} for call, result in read),
            )
            for call, result in zip(calls, results, strict=True) if history is None else ():
                yield {"tool": call.name, "result": result_text(result)}
        value = answer["text"]
        if self._schema is not None:
            value = await self._structured(children.ctx, window, step, answer, spent, pictures)
            yield {"spent": spent.in_detail()}
            yield {"delta": structured_output.text_of(value)}
        elif answer["finish"] == "length":
            ctx.log.warning(
                "the answer was cut at the model's limit of output tokens, or by its full context window"
            )
            value += CUT_MARK
            yield {"delta": CUT_MARK}
        # Endpoints need an answer's vendor-specific fields in later requests only if tools are used. So store them only in that
        # case.
        extra = chat.extra_fields(answer["message"]) if tools or window.work() else {}
        details = Details(at_s=time.time() if is_own else 0.0, work=window.work())
        await self._remember(ctx, window, Exchange(prompt, result_text(value), extra, details), is_own)
        if not is_own and (self._memory.room_bytes or window.summary):
            last_summed = max(
                (turn.details for turn in window.forgotten[: window.summarised]),
                key=lambda turn: turn.number,
                default=saved,
            )
            until = (last_summed.number, last_summed.at_s) if window.summary else (0, 0.0)
            yield {"state": {"window": _Kept(window.summary, *until, self._memory.room_bytes)._asdict()}}
        last = {"answer": value, "usage": spent.as_json(), "steps": limits.steps, "refused": limits.refused}
        last |= {"extra": extra} if extra else {}
        left_out |= dict.fromkeys(handover.left_out())
        last |= {"left_out": list(left_out)} if left_out else {}
        yield {**last, "model": answer["model"]} if answer.get("instead_of") else last

    def _is_own(self, history: History | None, ctx: Context) -> bool:
        """Return whether earlier turns come from the agent's checkpoint rather than from `history`.

        The checkpoint is used if there is no `history`. It is also used outside a chat if `memory.turns_max` is set. In that
        case, `history` serves only to fill an empty checkpoint.
        """
        is_chat = "turn" in history[-1] if history else False
        return history is None or bool(
            self.config.memory.turns_max and not (is_chat or conversation_owner(ctx.agent))
        )

    def _own_turns(self, history: History | None, prompt: str) -> tuple[list[Exchange], str, _Kept]:
        for turn in () if self._has_talked else alternating(history or (), prompt)[0]:
            self._memory.add(*turn)
        self._has_talked = True
        return list(self._memory), prompt, _Kept(self._memory.summary)

    def _given_turns(self, history: History, prompt: str) -> tuple[list[Exchange], str, _Kept]:
        """Split up a chat's `history`, and return three values.

        They are the turns that no summary covers yet, `prompt` with any unanswered prompts prepended, and the saved summary.
        """
        turns, prompt = alternating(history, prompt)
        saved, cleared_at_s = _Kept(**state_of(history).get("window", {})), self._memory.cleared_at_s
        self._memory.room_bytes = self._memory.room_bytes or saved.room_bytes
        numbers = [turn.details.number for turn in turns if turn.details.number]
        is_of_branch = saved.number in numbers or saved.number < min(numbers, default=0)
        if not (self.config.memory.summary and is_of_branch and saved.at_s > cleared_at_s):
            saved = _Kept()
        # The agent may also have answered prompts outside the chat, for example from a timer. Merge those turns into the chat's
        # turns, in time order.
        if beside := [turn for turn in self._memory if turn.details.at_s]:
            turns = sorted([*turns, *beside], key=lambda turn: turn.details.at_s)
        since = max((saved.at_s, saved.number), (cleared_at_s, 0))
        return (
            [turn for turn in turns if (turn.details.at_s, turn.details.number) > since or not any(since)],
            prompt,
            saved,
        )

    async def _opening(self, ctx: Context, down: Sequence[str]) -> list[dict[str, Any]]:
        text = await _written(self._instructions, ctx) if callable(self._instructions) else self._instructions
        words = [text, *down] if text else [*down]
        if self._schema is not None:
            words.append(
                f"Your final answer is one JSON value that fits this JSON Schema: {json.dumps(self._schema)}"
            )
        return [{"role": "system", "content": "\n\n".join(words)}] if words else []

    # Thinking -------------------------------------------------------------------------------------------------------

    async def _think(
        self,
        ctx: Context,
        window: Window,
        request: dict[str, Any],
        spent: _Spent,
        pictures: Pictures,
        streamed: bool,
        more: Sequence[dict[str, Any]] = (),
    ) -> AsyncGenerator[dict[str, Any]]:
        """Send the window's messages and `more` to the model. Yield the deltas if `streamed`, and the complete answer last."""
        settings = {name: getattr(self.config, name) for name in ("max_output_tokens", "temperature")}
        scope = Scope(turn_of(ctx).keys.numbered("model"), single=True)
        if window.fit(self._memory.room_bytes):
            ctx.log.info("the model's window is full: earlier turns or results of tools leave it")
        refused_bytes = self._refused_bytes
        while True:
            await self._summarise(ctx, window, spent)
            begun, messages = False, pictures.shown([*window.messages(), *more])
            arguments = {**request, **settings, "messages": messages, "limit": spent.left()}
            names = [tool["function"]["name"] for tool in request.get("tools", ())]
            # Offer `READ` from the start, so that the list of tools stays the same. The model's agent may hold it back.
            has_own = not all(map(is_reading_tool, request.get("tools", ())))
            if (
                (has_own or (window.has_cuts and window.work()))
                and 0 < len(names) < TOOLS_MAX
                and READ not in names
            ):
                arguments["tools"] = [*request["tools"], READ_TOOL]
            try:
                async with aclosing(self._asked(ctx, scope, arguments, streamed)) as parts:
                    async for part in parts:
                        begun = True
                        if "delta" not in part:
                            spent.add(part["usage"])
                            # Pictures and extra messages add tokens that `size_bytes` does not count, and a fallback model has
                            # its own context window. Either would distort the estimate of the window's size.
                            if not more and not pictures.are_shown and not part.get("instead_of"):
                                self._measure(part, window.size_bytes(), refused_bytes)
                        yield part
                return
            except AIPError as error:
                if not begun and pictures.refused(error):
                    continue
                refused_bytes = window.size_bytes()
                if begun or not await _shortened(ctx, window, error):
                    raise

    def _measure(self, answer: dict[str, Any], sent_bytes: int, refused_bytes: int) -> None:
        """Estimate how many bytes fit the model's context window, and store the estimate.

        `answer` reports the token count of a request of `sent_bytes`. `refused_bytes` is the size of the last request that was
        too long, or 0.
        """
        self._refused_bytes = refused_bytes
        below = refused_bytes and max(sent_bytes, refused_bytes * 7 // 8)
        estimate = room_bytes(answer, sent_bytes, self.config.max_output_tokens)
        self._memory.room_bytes = min(filter(None, (estimate, below)), default=0)

    async def _summarise(self, ctx: Context, window: Window, spent: _Spent) -> None:
        """If `memory.summary` is set, ask the model to summarise the turns and tool results that no longer fit its context
        window.
        """

        async def ask(messages: list[dict[str, Any]]) -> str:
            request = {"messages": messages, "limit": spent.left()}
            # A replay must match recorded summary calls by their arguments, and not by their order. An earlier attempt of this
            # turn may have summarised different messages.
            scope = Scope(f"{turn_of(ctx).keys.scope().name}/summary".lstrip("/"))
            (answer,) = [part async for part in self._asked(ctx, scope, request, streamed=False)]
            spent.add(answer["usage"])
            return str(answer["text"]) + (INCOMPLETE if answer["finish"] == "length" else "")

        if not self.config.memory.summary:
            window.left_turns, window.left_results = [], []
        elif error := await self._summariser.catch_up(window, self._memory.room_bytes, ask):
            ctx.log.warning("turns or results leave the window without a summary: %s", error.message)

    async def _asked(
        self, ctx: Context, scope: Scope, asked: dict[str, Any], streamed: bool
    ) -> AsyncGenerator[dict[str, Any]]:
        arguments = {name: value for name, value in asked.items() if value is not None}
        if not streamed:
            with turn_of(ctx).keys.within(scope):
                answer = await ctx.call(self._model, "chat", arguments, timeout_s=CALL_S_MAX)
            yield answer
            return
        with turn_of(ctx).keys.within(scope):
            # `ctx.stream` returns an async generator. Closing it early cancels the model's call.
            parts: Any = ctx.stream(self._model, "chat_stream", arguments, timeout_s=CALL_S_MAX)
        async with aclosing(parts):
            async for part in parts:
                yield part

    async def _structured(
        self,
        ctx: Context,
        window: Window,
        step: dict[str, Any],
        answer: dict[str, Any],
        spent: _Spent,
        pictures: Pictures,
    ) -> Any:
        """Return the valid value in an answer, having the model repair it if necessary. Raises `Unstructured`.

        Few endpoints support a response schema and tool calls in the same answer, so steps with tools omit the schema. A repair
        has the schema and the tools of the last `step`, but forbids calling them.
        """
        value, problems = self._output.parsed(answer["text"])
        problems = problems or structured_output.cut_problems(answer["text"], answer["finish"])
        more: list[dict[str, Any]] = []
        request = {**step, "schema": self._schema, "tool_choice": "none" if "tools" in step else None}
        for _ in range(structured_output.REPAIRS_MAX):
            if not problems:
                break
            words = f"Give that answer in the form that was asked for. It does not fit: {'; '.join(problems)}"
            # Some servers ignore `tool_choice`, and a call without a result would make the next request invalid.
            plain = {"role": "assistant", "content": answer["text"] or "[A tool call, which was not made.]"}
            more += [plain if answer["tool_calls"] else answer["message"], {"role": "user", "content": words}]
            (answer,) = [
                part async for part in self._think(ctx, window, request, spent, pictures, False, more)
            ]
            value, problems = self._output.parsed(answer["text"])
        if problems:
            raise Unstructured(f"the answer does not fit the agent's output: {'; '.join(problems)}")
        return value

    async def _remember(self, ctx: Context, window: Window, turn: Exchange, is_own: bool) -> None:
        async def add_turn() -> None:
            self._memory.forget(window.forgotten[: window.summarised])
            if (
                window.summary and not is_own
            ):  # The chat's log has the older turns, and its summary covers them.
                self._memory.forget(list(self._memory)[: -self.config.memory.turns_max])
            self._memory.summary = window.summary
            self._memory.add(*turn)
            await ctx.checkpoint(self._memory.to_state())

        if self.config.memory.turns_max and not self._is_child:  # A child agent answers only one prompt.
            await (ctx.step("conversation", add_turn) if turn_of(ctx).is_durable else add_turn())
        said = "" if turn.prompt.endswith(NOT_OF_USER) else turn.prompt
        await keep(self.config.memory, said, turn.answer, ctx)

    # Acting ---------------------------------------------------------------------------------------------------------

    async def _tools(self, ctx: Context, down: list[str]) -> dict[str, Tool]:
        listed = await self._tool_list.found(ctx, down)
        if self._members is None:
            try:
                self._members = await self._team.tools(ctx)
            except (NotFound, UsageError) as error:
                # The class attribute `team` may name no usable agent, because the subclass uses it for something else. That
                # causes a warning and not an error.
                is_foreign = isinstance(error, NotFound) or not ctx.run
                if not (self._has_team_of_class and is_foreign) or self._team.capabilities:
                    raise
                warn_of_attribute(ctx, type(self), "team", error.message)
                self._team.members, self._members = {}, []
        return offered([*self._own_tools, *listed, *self._members])

    @classmethod
    @functools.lru_cache(256)  # Building the schemas takes longer than the rest of an agent's start.
    def _own(cls) -> list[Found]:
        return [
            ("", spec.name, {"doc": spec.doc, "input": spec.input_schema()})
            for spec in cls.capabilities.values()
            if spec.name not in LLMAgent.capabilities and spec.kind != "stream"
        ]

    async def _act(
        self,
        ctx: Context,
        children: Children,
        limits: AskLimits,
        checked: list[CheckedCall],
        pictures: Pictures,
        window: Window,
        library: Library,
    ) -> AsyncGenerator[tuple[int, str]]:
        """Run the `checked` tool calls concurrently. As each finishes, yield its index and its result as text.

        An error that must not be shown to the model is raised after all calls have finished.
        """
        ended: asyncio.Queue[tuple[int, asyncio.Task[Any]]] = asyncio.Queue()
        tasks, errors, keys = list[asyncio.Task[Any]](), dict[int, AIPError](), dict[int, str]()

        # Workspace calls run in order, since a model may write a file and run it in one answer.
        in_order = asyncio.Lock()

        async def make(call: CheckedCall, key: str) -> str | AIPError:
            assert call.tool is not None
            try:
                async with in_order if call.tool.agent == WORKSPACE else nullcontext():
                    result = await library.call(
                        call.tool, call.arguments, lambda: self._call(ctx, children, call, key)
                    )
                return pictures.result_text(result, KEPT_CHARS_MAX)
            except AIPError as error:
                return error

        try:
            for place, call in enumerate(checked):
                if call.tool is None or call.tool is _READ:
                    yield place, call.reply or window.read(call.arguments)
            for place, call in enumerate(checked):
                if call.tool is not None and call.tool is not _READ:
                    # Number identical tool calls across all prompts of the turn, so that each gets its own idempotency key.
                    keys[place] = f"{ctx.idempotency_key}:{turn_of(ctx).keys.numbered(call.key)}"
                    tasks.append(asyncio.create_task(make(call, keys[place])))
                    tasks[-1].add_done_callback(
                        functools.partial(lambda *pair: ended.put_nowait(pair), place)
                    )
            for _ in tasks:
                place, task = await ended.get()
                try:
                    outcome = task.result()
                    text = (
                        limits.failed(checked[place], outcome) if isinstance(outcome, AIPError) else outcome
                    )
                except AIPError as error:
                    errors[place] = error
                else:
                    yield place, note_for_model(ctx.labels, keys[place], text)
        finally:
            if running := [task for task in tasks if task.cancel()]:
                await asyncio.wait(running)
        if errors:
            raise errors[min(errors)]

    async def _call(self, ctx: Context, children: Children, call: CheckedCall, key: str) -> Any:
        tool = call.tool
        assert tool is not None
        if tool.agent == TEAM:
            return await children.delegate(tool.capability, call.arguments, key)
        turn_of(ctx).keys.model_calls[key] = tool.read(call.arguments)
        if tool.agent == "":
            return await ctx.call_own(tool.capability, call.arguments, idempotency_key=key)
        return await ctx.call(
            tool.agent, tool.capability, call.arguments, timeout_s=tool.timeout_s, idempotency_key=key
        )


# Do not offer `clear_conversation` as a tool by default, either to agents that list this agent in `tools` or to MCP clients.
LLMAgent.capabilities["clear_conversation"].offered_as = {"named_only": True}


_READ = Tool(READ, "", READ, "", {})  # The window handles this tool; no agent is called.


class _Kept(NamedTuple):
    """A chat's summary, and the number of bytes that fit the model's context window. Both are saved between turns.

    They are stored in the conversation's log. `number` and `at_s` are the position and time of the last summarised turn.
    """

    summary: str = ""
    number: int = 0
    at_s: float = 0.0
    room_bytes: int = 0


def _instructions_of(agent: LLMAgent) -> Any:
    """Return the class's instructions: a string or a function. A function is bound only if its first parameter is `self`."""
    declared = type(agent).instructions
    if isinstance(declared, property):
        return lambda: agent.instructions
    is_method = inspect.isfunction(declared) and [*signature_of(declared).parameters][:1] == ["self"]
    return agent.instructions if is_method else declared


async def _written(instructions: Callable[..., Any], ctx: Context) -> str:
    write = functools.partial(instructions, *[ctx][: len(signature_of(instructions).parameters)])
    text = write() if inspect.iscoroutinefunction(write) else await asyncio.to_thread(write)
    text = await text if inspect.isawaitable(text) else text
    if not isinstance(text, str):
        raise UsageError(f"the `instructions` function returned {type(text).__name__}, not a text")
    return text


def _extra_of(message: Mapping[str, Any], place: int) -> dict[str, Any]:
    """Return the vendor-specific fields that later requests must repeat for the tool call at index `place` of `message`."""
    call: Mapping[str, Any] = next(iter((message.get("tool_calls") or ())[place:]), {})
    extra = {"message": {} if place else chat.extra_fields(message), "call": chat.extra_call_fields(call)}
    return {"extra": extra} if any(extra.values()) else {}


async def _shortened(ctx: Context, window: Window, error: AIPError) -> bool:
    """Shorten the window if `error` means that the prompt was too long, and return whether to send the request again."""
    if error.code != PromptTooLong.code:
        return False
    left = window.shorten()

    async def recorded() -> str:
        return left

    # Record the result of `shorten` as a step. A replay gets the same "too long" error, but may have nothing left to remove.
    # The recorded result makes the replay resend the request, as the original attempt did.
    if turn_of(ctx).is_durable:
        left = await ctx.step("window", recorded)
    if left:
        ctx.log.info("the model's window is full, so this leaves it: %s", left)
    return bool(left)


class _Spent:
    """The usage of the model calls for one prompt, and what is left of the agent's `budget` for that prompt."""

    def __init__(self, budget: AskBudget) -> None:
        self._limits = budget.amounts()
        self._used = {"tokens": 0, "usd_micro": 0, "requests": 0}
        self._tokens = {"input_tokens": 0, "output_tokens": 0}

    def add(self, usage: dict[str, Any]) -> None:
        for unit in self._used:
            self._used[unit] += usage[unit]
        for unit in self._tokens:
            self._tokens[unit] += usage.get(unit, 0)

    def left(self) -> dict[str, int] | None:
        return {unit: max(0, limit - self._used[unit]) for unit, limit in self._limits.items()} or None

    def as_json(self) -> dict[str, int]:
        return dict(self._used)

    def in_detail(self) -> dict[str, int]:
        return self._used | self._tokens
