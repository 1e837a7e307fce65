"""`AdaptedAgent`: the base class that wraps another framework's agent. Each framework's module subclasses it.

Like an `LLMAgent` it has the capabilities `ask` and `ask_stream`. A plan may configure:

    agents:
      researcher:
        use: agents_of_mine:researcher            # researcher = aip.adapters.pydantic_ai.agent_of(…)
        config: {model: writer, tools: [library.book.find], steps_max: 6, budget: {usd_micro: 20000}}

Usually the framework calls the plan's model, and AIP reserves and charges the cost of each request.

A framework may instead use its own model client (`OwnModel`), whose requests AIP does not see. The author then declares a
maximum cost, and AIP reserves that amount before the framework runs. Afterwards AIP charges the usage that the framework
reports. Without a report, AIP charges the whole reservation. The framework is never stopped for exceeding the reservation, and
the excess is charged too. If a budget limits money, the agent must declare its prices or it is refused (guarantee L5 in
docs/reference/limits.md).
"""

from __future__ import annotations

import inspect
import re
import sys
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, TypeVar

import msgspec
from pydantic import BaseModel, ConfigDict, Field

from ..agent import Agent, Approval, Context, add_functions, capability, turn_of
from ..agent.files import attached, report_left_out
from ..agent.folders import FOLDER, HAS_WORKSPACE
from ..base.formats.amounts import money_limit, per_million
from ..errors import UsageError
from ..file import File
from ..models.input.chat_history import CUT_MARK, SHORTENED, alternating, greeting_in, state_of, without_chat
from ..models.input.model_tools import Found, offered, references
from ..models.input.tool_list import ToolList
from ..models.input.workspace_tools import attach, without_undone
from ..runtime import codec
from ..runtime.durable.declarations import KEPT, declared
from ..runtime.durable.state_marks import marked
from ..runtime.guard.conversations import conversation_owner
from .calls.request_view import Room
from .calls.turn_limits import APPROVAL, TurnLimits
from .errors import Table, Unpriced, translated

STEPS_MAX = 2_000  # The maximum `steps_max` that a plan may configure.
STEPS = 12  # The default `steps_max`, in plans and in `agent_of`.
# The key in an answer's `extra` that holds the agent's state, for callers that store the history.
STATE = "aip_state"
# The checkpoint key under which a conversation's agent saves the `Kept` fields of its context. They must not go into the
# history: the caller can edit that, and a context often identifies the user.
KEPT_KEY = "context"

Kind = TypeVar("Kind", bound="AdaptedAgent")


class AskBudget(BaseModel):
    """Limits on the plan model's usage during one `ask` call."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    tokens: int | None = Field(default=None, ge=1)
    usd_micro: int | None = Field(default=None, ge=1)


class AdapterConfig(BaseModel):
    """The settings of an adapted agent in a plan. Omitted settings keep the value given to `agent_of`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    model: str | None = None
    tools: list[str] | None = None
    knowledge: str | None = Field(default=None, min_length=1, json_schema_extra=FOLDER)
    skills: str | None = Field(default=None, min_length=1, json_schema_extra=FOLDER)
    workspace: bool = Field(default=False, strict=True, json_schema_extra=HAS_WORKSPACE)
    steps_max: int | None = Field(default=None, ge=1, le=STEPS_MAX)
    budget: AskBudget = AskBudget()


class OwnModel(BaseModel):
    """The usage limit for one run of a framework's own model, with prices in usd_micro per million tokens."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    tokens: int = Field(ge=1)
    input_price: int | None = Field(default=None, ge=0)
    output_price: int | None = Field(default=None, ge=0)

    @property
    def priced(self) -> bool:
        """Whether both prices are given."""
        return self.input_price is not None and self.output_price is not None

    def usd_micro(self, input_tokens: int, output_tokens: int) -> int:
        """Return the cost of these tokens. A missing price counts as 0."""
        return per_million(input_tokens * (self.input_price or 0) + output_tokens * (self.output_price or 0))

    def usage(self, input_tokens: int, output_tokens: int) -> dict[str, int]:
        """Return the token counts with their sum (`tokens`) and cost (`usd_micro`)."""
        tokens = {"input_tokens": input_tokens, "output_tokens": output_tokens}
        return {**tokens, "tokens": sum(tokens.values()), "usd_micro": self.usd_micro(**tokens)}

    def amounts(self) -> dict[str, int]:
        """Return the amounts to reserve for a run, pricing every token at the higher of the two prices."""
        if not self.priced:
            return {"tokens": self.tokens}
        dearest = max(self.usd_micro(self.tokens, 0), self.usd_micro(0, self.tokens))
        return {"tokens": self.tokens, "usd_micro": dearest}


@dataclass(slots=True)
class ReportedUsage:
    """The token usage that a framework reports for its run; `tokens` is None until it reports."""

    tokens: tuple[int, int] | None = None  # The input and output token counts.


class AdaptedAgent(Agent):
    """An agent of another framework."""

    Config: ClassVar[Any] = AdapterConfig
    config: AdapterConfig

    framework: ClassVar[str] = ""
    packages: ClassVar[tuple[str, ...]] = ()  # Exceptions from these packages count as the framework's own.
    framework_agent: ClassVar[Any] = None
    # The name of a model in the plan, or None if the agent has its own model client.
    model: ClassVar[str | None] = None
    tools: ClassVar[Sequence[str | Callable[..., Any]]] = ()
    workspace: ClassVar[bool] = False
    steps_max: ClassVar[int] = STEPS
    own_model: ClassVar[OwnModel | None] = None
    approval: ClassVar[Approval] = APPROVAL
    context: ClassVar[Callable[[Context], Any] | None] = None
    # Whether the agent calls its model only sequentially, never concurrently.
    is_one_loop: ClassVar[bool] = True
    made_at: ClassVar[str] = ""  # The file and line where the author called `agent_of`.

    @classmethod
    def check_framework_agent(cls) -> None:
        """Raise `UsageError` if part of the author's agent cannot work on AIP. `aip plan check` calls this."""

    async def on_start(self, ctx: Context) -> None:
        config, kind = self.config, type(self)
        self._model = config.model or kind.model or ""
        if self._model and kind.model is None:
            raise UsageError(
                f"cannot use the plan's model {self._model}: this agent brings its own model",
                hint="to use a model of the plan, pass `model` to agent_of",
            )
        self._tool_list = ToolList(references(kind.tools if config.tools is None else config.tools), self)
        self._functions: list[Found] = [
            ("", spec.name, {"doc": spec.doc, "input": spec.input_schema(), "effect": spec.terms.effect})
            for spec in kind.capabilities.values()
            if spec.is_function
        ]
        self._room = Room()
        self._kept: dict[str, Any] = ctx.restored.get(KEPT_KEY, {}) if isinstance(ctx.restored, dict) else {}
        self._steps_max = config.steps_max or kind.steps_max

    @capability(durable=True)
    async def ask(self, prompt: str, ctx: Context, files: Sequence[File] = ()) -> Any:
        """Answer a question: text, or the value of the framework's output type."""
        prompt = await attached(turn_of(ctx), prompt, files, self)
        async with self.working(ctx) as (turn, report):
            turn.views.prompt = prompt
            turn.left_out |= dict.fromkeys(await attach(ctx, turn.tools, prompt))
            answer = _marked_if_cut(await self.answer(prompt, turn, report), turn)
            report_left_out(ctx, turn.left_out)
            return answer

    @capability(durable=True)
    async def ask_stream(
        self,
        prompt: str,
        ctx: Context,
        history: list[dict[str, Any]] | None = None,
        tool_choice: Literal["auto", "none"] = "auto",
    ) -> AsyncGenerator[dict[str, Any]]:
        """Answer as it is written: `{"delta"}` of texts, `{"tool", "result"}` of calls, `{"answer", "usage"}` last."""
        earlier, prompt = alternating(history or (), prompt)
        states, has_log = (
            [exchange.extra.pop(STATE, None) for exchange in earlier],
            bool(conversation_owner(ctx.agent)),
        )
        async with self.working(ctx) as (turn, report):
            turn.views.prompt = prompt
            turn.left_out |= dict.fromkeys(await attach(ctx, turn.tools, prompt, history))
            turn.has_tools, turn.state = tool_choice != "none", state_of(history)
            if not has_log and not turn.state and states and isinstance(states[-1], dict):
                turn.state = states[-1]
            if history is not None:
                turn.go_on_from(without_undone(earlier, turn.tools))
                turn.views.first_prompt = turn.earlier[0].prompt if turn.earlier else prompt
                turn.views.has_gap = SHORTENED in ctx.labels
                turn.views.greeting = greeting_in(history)
            keep = None
            if has_log and history is not None and turn.context is not ctx:
                keep = await self._resume(ctx, turn)
                if declared(type(turn.context), KEPT):
                    # Later turns of the chat must wait for this turn. If they finished first, this turn would overwrite their
                    # saved state.
                    yield {"keeps_order": True}
            elif history and declared(type(turn.context), KEPT):
                raise UsageError(
                    f"{type(turn.context).__name__} has fields that are `aip.Kept`, but AIP does not store this chat",
                    hint="talk to the agent in a conversation that AIP stores, or load those fields from a database",
                )
            reported = 0  # The number of model requests already reported to the caller.
            async with aclosing(_completed(self.parts(prompt, turn, report), turn)) as parts:
                async for raw_part in parts:
                    part = raw_part
                    # Save the context's `aip.Kept` fields as the turn proceeds, in case it is stopped before its end.
                    if keep is not None and "delta" not in part:
                        await keep()
                    if "answer" in part and turn.state and not has_log:
                        part["extra"][STATE] = turn.state
                    if history is not None and reported < turn.spent["requests"]:
                        reported = turn.spent["requests"]
                        yield {"spent": dict(turn.spent)}
                    if part := without_chat(part) if history is None else part:
                        yield part
        if history is not None and report.tokens is not None and self.own_model and not self._model:
            yield {"spent": self.own_model.usage(*report.tokens)}

    async def _resume(self, ctx: Context, turn: TurnLimits) -> Callable[[], Awaitable[None]]:
        """Restore the context's `aip.Kept` fields from earlier chat turns. Return a function that saves this turn's changes."""
        state = dict(self._kept)

        async def save() -> None:
            if state != self._kept:
                self._kept = dict(state)
                await self.save(ctx, self.state())

        try:
            update = turn.contexts.resume(turn.context, state, ctx.idempotency_key)
        finally:
            await save()

        async def keep() -> None:
            update()
            await save()

        return keep

    @abstractmethod
    async def answer(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> Any:
        """Run the framework's agent on the prompt and return its answer."""

    @abstractmethod
    def parts(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> AsyncGenerator[dict[str, Any]]:
        """Run the agent on `prompt`. Stream dicts for text, tool calls, tool results and state, and last the answer."""

    def state(self) -> dict[str, Any]:
        """Return the framework's part of the agent's checkpoint."""
        return {}

    async def save(self, ctx: Context, state: dict[str, Any]) -> None:
        checkpoint = {**state, KEPT_KEY: self._kept} if self._kept else state
        # Durable code may not call `ctx.checkpoint`, so use the internal `checkpoint` of the turn.
        await turn_of(ctx).checkpoint(marked(self, checkpoint))

    def failures(self) -> Table:
        """Return the map from the framework's exception types to AIP's specific error classes."""
        return {}

    @asynccontextmanager
    async def working(self, ctx: Context) -> AsyncIterator[tuple[TurnLimits, ReportedUsage]]:
        """Wrap one turn of the framework's agent: reserve its cost, and convert the framework's exceptions to AIP's errors."""
        budget = self.config.budget.model_dump(exclude_none=True)
        down: list[str] = []
        tools = offered([*self._functions, *await self._tool_list.found(ctx, down)])
        turn = TurnLimits(ctx, self._model, tools, budget, self.is_one_loop)
        turn.left_out |= dict.fromkeys(down)
        turn.approval, turn.views.room = self.approval, self._room
        turn.activate()
        try:
            if (make := type(self).context) is not None:
                context = make(ctx)
                turn.context = await context if inspect.isawaitable(context) else context
            if self.own_model is None or self._model:
                yield turn, ReportedUsage()
            else:
                async with _charged(ctx, self.own_model) as report:
                    yield turn, report
        except Exception as error:
            turn.check()
            mapped = translated(error, self.framework, self.packages, self.failures(), self.made_at)
            if mapped is error:
                raise
            raise mapped from error
        finally:
            turn.loop.close()
        turn.check()


def _marked_if_cut(answer: Any, turn: TurnLimits) -> Any:
    """Mark a text answer as truncated if the model's last output was. For other answers, add a notice to `turn.left_out`."""
    if turn.views.is_cut:
        if isinstance(answer, str):
            return answer + CUT_MARK
        turn.left_out["The model's last answer was cut off at its limit of output tokens."] = None
    return answer


async def _completed(
    parts: AsyncGenerator[dict[str, Any]], turn: TurnLimits
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the framework's parts with the turn's metadata added, plus the answer as a delta if it was not streamed."""
    text = ""  # The text streamed since the last tool call.
    async with aclosing(parts):
        async for part in parts:
            turn.check()
            match part:
                case {"delta": delta}:
                    text += delta
                case {"call": call}:
                    text = ""
                    if extra := turn.extra_fields.of_calls.get(call["id"]):
                        part["extra"] = extra
                    if call["name"] in turn.tools and turn.tools[call["name"]].writes and turn.is_chat:
                        part["effect"] = True
                case {"state": state}:
                    if state == turn.state:
                        continue
                    turn.state = state
                case {"answer": answer}:
                    part.update(usage=dict(turn.used), extra=turn.extra_of(answer))
                    part["answer"] = _marked_if_cut(answer, turn)
                    part.update({"left_out": list(turn.left_out)} if turn.left_out else {})
                    rendered = answer if isinstance(answer, str) else codec.as_json(answer)
                    rendered = (
                        rendered if isinstance(rendered, str) else msgspec.json.encode(rendered).decode()
                    )
                    if answer is not None and rendered.strip() not in text:
                        yield {"delta": f"\n\n{rendered}" if text else rendered}
                    if part["answer"] is not answer:
                        yield {"delta": CUT_MARK}
            yield part


@asynccontextmanager
async def _charged(ctx: Context, own: OwnModel) -> AsyncIterator[ReportedUsage]:
    """Reserve budget for one run of a framework's own model, then charge the usage that it reports."""
    if not own.priced and (why := await money_limit(ctx.reserve)):
        raise Unpriced(
            f"this agent's own model has no price, so a spending limit cannot be enforced: {why}",
            hint="set `input_price` and `output_price` in the `own_model` of agent_of; use 0 if the model is free",
        )
    report = ReportedUsage()
    async with ctx.reserve(**own.amounts()) as held:
        try:
            yield report
        finally:
            if report.tokens is not None:
                spent = {"tokens": sum(report.tokens)}
                if own.priced:
                    spent["usd_micro"] = own.usd_micro(*report.tokens)
                held.settle(**spent)


def call_part(id: str, name: str, arguments: Any) -> dict[str, Any]:
    """Build the stream part for a tool call. `arguments` may be the model's raw text, which may be invalid JSON."""
    if isinstance(arguments, str):
        try:
            arguments = msgspec.json.decode(arguments)
        except msgspec.DecodeError, UnicodeEncodeError, RecursionError:
            arguments = None
    return {"call": {"id": id, "name": name, "arguments": arguments if isinstance(arguments, dict) else {}}}


def adapted_class(base: type[Kind], framework_agent: Any, name: str, doc: str, **options: Any) -> type[Kind]:
    """Create the class of an adapted agent. Each `agent_of` calls this directly, so the author's frame is two levels up."""
    _check(options)
    api_version = options.pop("api_version")
    frame = sys._getframe(2)
    words = re.findall(r"[A-Za-z0-9]+", name) or [base.framework]
    body = {
        "__doc__": doc or None,
        "__module__": frame.f_globals.get("__name__", ""),
        "framework_agent": framework_agent,
        "made_at": f"{frame.f_code.co_filename}:{frame.f_lineno}",
        **options,
    }
    kind: type[Kind] = type(
        "".join(word[:1].upper() + word[1:] for word in words), (base,), body, api_version=api_version
    )
    add_functions(kind, kind.tools)
    references(kind.tools)
    # An agent with its own model client is not durable. Its model's answers cannot be recorded, so a later attempt might
    # request other tool calls than the recorded ones.
    if options["model"] is None:
        kind.capabilities = {
            name: spec if spec.terms.once_per else replace(spec, terms=replace(spec.terms, durable=False))
            for name, spec in kind.capabilities.items()
        }
    return kind


def _check(options: dict[str, Any]) -> None:
    if options["model"] is None and options["own_model"] is None:
        raise UsageError(
            "agent_of(model=None): an agent with a model client of its own must declare what one run may use in `own_model`",
            hint="pass a limit, such as own_model=OwnModel(tokens=50_000, input_price=…, output_price=…)",
        )
    if options["context"] is not None and not callable(options["context"]):
        raise UsageError(
            "agent_of(context=…) takes a function that makes the context of a turn",
            hint="context=lambda ctx: Shopper(ctx.principal.id)",
        )
    if not isinstance(options.get("workspace", False), bool):
        raise UsageError(f"agent_of(workspace={options['workspace']!r}): invalid value; give True or False")
    if not 1 <= options["steps_max"] <= STEPS_MAX:
        raise UsageError(f"agent_of(steps_max={options['steps_max']}): out of range; give 1 to {STEPS_MAX}")
    if not isinstance(approval := options.get("approval", APPROVAL), Approval) or approval.when:
        raise UsageError(
            "invalid `approval`: agent_of(approval=…) takes an aip.Approval without `when`",
            hint="the aip.Approval only names the approvers; the framework decides which calls need them",
        )
