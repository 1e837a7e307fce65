"""`ModelAgent`: a language model as an agent. Plans write it as `models: {writer: {…}}`; agents call it as `ctx.model("writer")`.

    answer = await ctx.model("writer").chat(messages=[{"role": "user", "content": "One word for the sea."}])
    answer["text"], answer["usage"]["usd_micro"]

It is an agent like any other: the guard checks its callers, a kill order stops it, and its calls are audited. Each call is also
metered: its maximum cost is reserved in the caller's budget before anything is sent, and the actual cost is settled afterwards
(`meter.py`, `exchange.py`). The API key exists only in this agent's process, which runs no code from a plan's author.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any, ClassVar, NotRequired, cast

from typing_extensions import TypedDict

from ..agent import Agent, Context, Reservation, Turn, capability
from ..errors import BulkheadFull, InvalidPayload
from ..runtime.spending import MODEL_CALLS, Charge
from ..runtime.turns.actions import Actions, cell_turn
from ..runtime.turns.chat_charges import note_charge
from ..runtime.turns.turn import CellTurn
from . import attachments, cloud, embeddings, fallback
from .admission import Admission, lane_of
from .call_settings import check_search_allowed
from .chat import ToolChoice, checked_request
from .config import ModelConfig
from .endpoint import Endpoint
from .exchange import Exchange, SharedModel
from .local_window import LocalWindow
from .routing.fallback import model_name
from .routing.vendor_call import vendor_call

# The maximum number of waiting calls per run, model and node. Each keeps its prompt in memory.
WAITING_MAX = 50_000
LIMIT_UNITS = ("tokens", "usd_micro")


class ChatAnswer(TypedDict):
    """The result of a model's `chat` capability.

    `parsed` is the answer decoded according to the call's `schema`, if it had one. `usage` is the total of all attempts.

    `message` is the assistant message to send back in the next request, including tool calls and vendor-specific fields.
    """

    text: str
    tool_calls: list[dict[str, Any]]
    parsed: Any
    finish: str
    usage: dict[str, Any]
    message: dict[str, Any]
    citations: NotRequired[list[dict[str, Any]]]  # Each with `url`, `title`, `start_index` and `end_index`.
    sources: NotRequired[list[str]]  # The URLs that the model's searches found or that it cites.
    model: NotRequired[str]  # The plan's name for the model that answered.
    # The model's context window (`tokens`, `output_tokens_max`), if known.
    window: NotRequired[dict[str, int]]
    files: NotRequired[int]  # The number of files that the messages link to.
    # Sentences that tell the user which content of files or of the prompt the model did not receive.
    left_out: NotRequired[list[str]]
    warning: NotRequired[str]  # Why the answer may be incomplete, although it counts as done.
    # The `model` and error `code` of each model that failed before a fallback answered.
    instead_of: NotRequired[list[dict[str, str]]]


class EmbedAnswer(TypedDict):
    """The result of a model's `embed` capability: one vector per text, in order, and the total `usage` of all attempts."""

    vectors: list[list[float]]
    usage: dict[str, Any]
    left_out: NotRequired[list[str]]  # A sentence that says so if the server has cut a text.


class ModelAgent(Agent):
    """A language model behind chat completions, Responses or Messages."""

    reentrant = True
    Config: ClassVar[Any] = ModelConfig
    config: ModelConfig

    async def on_start(self, ctx: Context) -> None:
        # Use threads, since reading a key from the keyring may block, and importing the HTTP client takes about a second.
        key = await asyncio.to_thread(cloud.key_of, self.config)
        self._endpoint = Endpoint(self.config, key)
        await asyncio.to_thread(self._endpoint.load)
        self._lane = lane_of(self.config)
        self._window = LocalWindow(self.config, self._endpoint.fetch)
        self._model = SharedModel(self._endpoint, self.config, random.Random(), window=self._window)
        self._calls = 0

    async def on_stop(self, ctx: Context) -> None:
        await self._endpoint.close()

    def describe(self) -> dict[str, Any]:
        return {**super().describe(), "fallback": list(self.config.fallback)}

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
        wait: bool = False,
        settings: dict[str, Any] | None = None,
        web_search: dict[str, Any] | None = None,
    ) -> ChatAnswer:
        """Answer a conversation. `schema` is the JSON Schema of the answer, `limit` the most that this call may use.

        With `wait`, a rate limit does not send the call to a fallback. `settings` has such as `top_p` and `reasoning_effort`.
        `web_search`, even if it is empty, lets the model use its vendor's search, which the plan must allow.
        """
        request = checked_request(
            messages, tools, schema, max_output_tokens, temperature, stop, tool_choice, settings, web_search
        )
        check_search_allowed(self.config.web_search or request.web_search is None, model_name(ctx.agent))
        with self._exchange(ctx, limit, wait) as exchange:
            has_files = attachments.has_files(request)
            config = await self._window.config(has_files=has_files)
            if has_files:
                pending = attachments.answer_with_files(ctx, request, config, exchange.chat)
            else:
                pending = exchange.chat(request)
            answer = await fallback.answered(ctx, config, pending)
            return cast(ChatAnswer, _with_notice(ctx, answer, exchange))

    @capability
    async def chat_stream(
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
        wait: bool = False,
        settings: dict[str, Any] | None = None,
        web_search: dict[str, Any] | None = None,
    ) -> AsyncGenerator[dict[str, Any]]:
        """Answer a conversation as it is written: `{"delta": text}` again and again, and the answer of `chat` last."""
        request = checked_request(
            messages, tools, schema, max_output_tokens, temperature, stop, tool_choice, settings, web_search
        )
        check_search_allowed(self.config.web_search or request.web_search is None, model_name(ctx.agent))
        with self._exchange(ctx, limit, wait) as exchange:
            has_files = attachments.has_files(request)
            config = await self._window.config(has_files=has_files)
            if has_files:
                stream = attachments.with_files(ctx, request, config, exchange.stream)
            else:
                stream = exchange.stream(request)
            async with aclosing(fallback.streamed(ctx, config, stream)) as parts:
                async for part in parts:
                    yield part if "delta" in part else _with_notice(ctx, part, exchange)

    @capability
    async def embed(
        self,
        texts: list[str],
        ctx: Context,
        dimensions: int | None = None,
        limit: dict[str, int] | None = None,
        task: str = "",
        title: str = "",
    ) -> EmbedAnswer:
        """Make a vector of each text. `dimensions` shortens them where the model can.

        Args:
            task: For Gemini, the use of the vectors, such as `RETRIEVAL_QUERY`.
            title: For Gemini, the title of the document that the texts are from.
        """
        request = embeddings.checked_request(texts, dimensions, task, title)
        with self._exchange(ctx, limit, wait=True) as exchange:
            return cast(EmbedAnswer, _with_notice(ctx, await exchange.embed(request), exchange))

    @contextmanager
    def _exchange(self, ctx: Context, limit: dict[str, int] | None, wait: bool) -> Iterator[Exchange]:
        """Validate `limit`, and yield the `Exchange` that sends and meters one model call.

        The call counts towards `WAITING_MAX` until the `with` block ends.
        """
        wrong = [unit for unit, amount in (limit or {}).items() if unit not in LIMIT_UNITS or amount < 0]
        if wrong:
            raise InvalidPayload(
                f"limit.{wrong[0]}: unknown unit or negative amount; limits are whole numbers of {' and '.join(LIMIT_UNITS)}"
            )
        if self._calls >= WAITING_MAX:
            raise BulkheadFull(
                f"too many calls are queued for {self.config.model}: the limit is {WAITING_MAX}"
            )
        self._calls += 1
        try:
            with vendor_call(cell_turn(ctx), self._lane) as call:
                falls_back = bool(self.config.fallback) and not wait
                gate = Admission(call, self.config, self._endpoint.rate_headers, falls_back)
                billing = _CallBilling(cell_turn(ctx), self.config.model)
                billing.exchange = Exchange(self._model, gate, billing.reserve, call.remaining_s, limit or {})
                try:
                    yield billing.exchange
                finally:
                    # A reference cycle would keep the prompt until the next garbage collection.
                    del billing.exchange
        finally:
            self._calls -= 1


def _with_notice(ctx: Context, answer: dict[str, Any], exchange: Exchange) -> dict[str, Any]:
    """Tell the user and the log if the server has cut the prompt of this answer, or if the answer may be incomplete."""
    if exchange.warning and not answer.get("instead_of"):
        ctx.log.warning("%s", exchange.warning)
        answer = {**answer, "warning": exchange.warning}
    if not exchange.cut_notice or answer.get("instead_of"):
        return answer
    ctx.log.warning("%s", exchange.cut_notice)
    return {**answer, "left_out": [*answer.get("left_out", ()), exchange.cut_notice]}


class _CallBilling:
    """Makes the budget reservations of one call, and reports their costs under the model's name."""

    exchange: Exchange

    def __init__(self, turn: CellTurn, model: str) -> None:
        self._turn, self._model, self._written = turn, model, 0
        self._reported = 0
        self.hold = Actions(turn).hold

    def reserve(self, **amounts: int) -> Reservation:
        return Reservation(cast(Turn, self), amounts | ({MODEL_CALLS: 1} if "tokens" in amounts else {}))

    async def unhold(self, held: Mapping[str, int], spent: Mapping[str, int]) -> None:
        before, self._written = self._written, self.exchange.used.output_tokens
        written = self._written - before
        usage = {**spent, "input_tokens": spent.get("tokens", 0) - written, "output_tokens": written}
        reported_before, self._reported = self._reported, self.exchange.reported_requests
        is_estimated = self._reported == reported_before
        charge = Charge.of(self._model, usage, is_estimated) if any(spent.values()) else None
        spent = {**spent, MODEL_CALLS: 1} if spent.get("tokens") else spent
        self._turn.cell.services.unhold(self._turn.envelope, held, spent, charge)
        if charge is not None:
            await note_charge(self._turn, {**usage, "requests": 1, "estimated_requests": int(is_estimated)})
