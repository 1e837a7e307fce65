"""Runs one model call from request to answer, with retries, backoff and one repair round. Every attempt is metered.

Each attempt reserves its maximum cost from the budget, or raises `BudgetExceeded` without sending anything. Then it is sent:

    outcome                                       charged              next step
    an answer                                     its usage            return it, after one repair if it does not fit the schema
    a filtered or declined answer, or one         its usage            raise an error, without a retry
      that the output limit made unusable
    an empty answer                               its usage            retry once, if retries and the deadline allow
    an ending that means "ask again"              its usage            pause and retry, if retries and the deadline allow
    a failure that the vendor does not bill       nothing              pause and retry, if retries and the deadline allow
    a failure whose cost is unknown               the maximum cost     pause and retry, if retries and the deadline allow

Each attempt has its own budget reservation, because the endpoint may charge for each. So retries never overspend an account. A
call first waits until the vendor's concurrency and rate limits admit it. It reserves budget only afterwards, so waiting calls
tie up no money. If a budget limits money (`amounts.money_limit`), a model without a price is refused before anything is sent.

The pause between attempts is the delay that the endpoint requests. Without such a request, the pause is exponential backoff
with full jitter. The jitter keeps refused callers from retrying together. A 429 does not count as an attempt (`admission.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from ..base.formats.amounts import HeldBudget, Reserve, figure, money_limit, unit_name
from ..errors import BudgetExceeded, DeadlineExceeded
from ..runtime.backoff import Backoff, asked_pause_s
from . import embeddings, meter, structured_output, tool_forms, tool_names
from .answer_checks import answer_error, as_declared, cut_at, ending_warning, is_silent
from .chat import PARTS, Answer, Request, check_extra_size
from .config import ModelConfig
from .endings import NO_REASON, PAUSED, broken_off
from .errors import (
    CallLimitReached,
    EmptyAnswer,
    ModelFailed,
    OutputLimitReached,
    RateLimited,
    Rejected,
    Unpriced,
    Unstructured,
)
from .local_window import LocalWindow
from .meter import Bound, Usage
from .profiles.names import ANSWER_TOKENS
from .profiles.traits import traits_of
from .route import is_unsent

SCHEMA_UNKNOWN = (400, 404, 415, 422, 501)  # HTTP statuses that may mean an unsupported request field.
# The maximum number of refused schemas to remember. Forgetting one only causes another refusal, which is free.
SCHEMAS_MAX = 1_000
ATTEMPT_S_MIN = 0.1  # With less time left, an attempt would cost money and not finish in time.
# The longest pause before a retry. A longer wait is left to the plan's retry of the task (`orchestration/machine/retry.py`).
PAUSE_S_MAX = 60.0
BACKOFF = Backoff(initial_s=0.5, max_s=PAUSE_S_MAX)

Paid = TypeVar("Paid", Answer, embeddings.Embeddings)


def pause_s(failures: int, after_s: float | None, rng: random.Random) -> float:
    """Return the seconds to wait after `failures` failed attempts. `after_s` is the delay that the endpoint requested."""
    return BACKOFF.plain_s(failures) * rng.random() if after_s is None else asked_pause_s(after_s, rng)


class Sender(Protocol):
    """The interface of `Endpoint`, which tests replace with a fake."""

    async def send(self, request: Request, timeout_s: float) -> Answer: ...
    def stream(self, request: Request, timeout_s: float) -> AsyncGenerator[str | Answer]: ...
    async def embed(self, request: embeddings.EmbedRequest, timeout_s: float) -> embeddings.Embeddings: ...


class Gate(Protocol):
    """Admits requests within a vendor's concurrency and rate limits. `Admission` implements it, and tests use a fake."""

    async def __aenter__(self) -> None: ...
    async def __aexit__(self, *raised: object) -> None: ...
    async def sending(self) -> None: ...
    def streaming(self) -> None: ...
    def answered(self, usage: Usage) -> None: ...
    def failed(self, error: ModelFailed) -> bool: ...


@dataclass(slots=True)
class SharedModel:
    """The state that all calls to one model share: its endpoint, and the schemas that the endpoint has refused."""

    sender: Sender
    config: ModelConfig
    rng: random.Random
    refused_schemas: dict[bytes, None] = field(default_factory=dict)  # Their digests, oldest first.
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    refuses_forced_tool: bool = False
    window: LocalWindow | None = None

    @property
    def takes_forced_tool(self) -> bool:
        when, reasoning = traits_of(self.config.model).forced_tool, self.config.reasoning
        # Claude refuses a forced tool choice if the request also has a thinking budget in tokens.
        is_refused = self.refuses_forced_tool or when == "never" or isinstance(reasoning, int)
        return not is_refused and (when == "always" or reasoning == "none")

    def is_sent_in_field(self, schema: Mapping[str, Any]) -> bool:
        """Return whether `schema` is sent in the request's schema field, rather than in the prompt."""
        return self.config.structured_output == "json_schema" and _digest(schema) not in self.refused_schemas

    def remember_refused(self, schema: Mapping[str, Any]) -> None:
        self.refused_schemas[_digest(schema)] = None
        if len(self.refused_schemas) > SCHEMAS_MAX:
            del self.refused_schemas[next(iter(self.refused_schemas))]


def _digest(schema: Mapping[str, Any]) -> bytes:
    return hashlib.sha256(msgspec.json.encode(schema, order="deterministic")).digest()


class _AdaptiveRequest:
    """Adapts a request to an endpoint that refuses the fields for an output schema or a forced tool call.

    The schema or the forced call then goes into the prompt instead. An endpoint does not always say why it refuses a request.
    So a refused request is resent with the schema in the prompt. If the second request succeeds, this endpoint always gets that
    schema in the prompt. Other schemas still go in the field, because endpoints refuse individual schemas for a keyword or for
    their depth. A request that was too long is not resent, since the schema would lengthen it. Refused tools are likewise
    resent in their basic form (`tool_schemas.py`).
    """

    def __init__(self, model: SharedModel, request: Request) -> None:
        self._model = model
        self._schema = request.schema
        self._refused = self._unforced = False
        self._tools = {"tools": request.tools}
        self._is_basic = (
            bool(request.tools and model.refused_schemas) and _digest(self._tools) in model.refused_schemas
        )
        self.names = tool_names.new_names(request, model.config.model)
        request = tool_names.renamed(request, self.names) if self.names else request
        request = tool_forms.with_plain_tools(request, model.config)
        request = tool_forms.with_basic_tools(request) if self._is_basic else request
        if tool_forms.forces_tool(request) and not model.takes_forced_tool:
            request = tool_forms.unforced(request)
        self._is_cheaper = False
        in_words = request.schema is not None and not model.is_sent_in_field(request.schema)
        self.request = structured_output.spelled_out(request) if in_words else request

    def again(self, error: ModelFailed) -> bool:
        """Adapt `request` after a refusal, and return whether it changed and should be sent again."""
        if not isinstance(error, Rejected) or error.status not in SCHEMA_UNKNOWN:
            return False
        if "description" in error.message and (shorter := tool_forms.with_short_docs(self.request)):
            self.request = shorter
            return True
        if tool_forms.forces_tool(self.request) and "tool_choice" in error.message:
            self._unforced, self.request = True, tool_forms.unforced(self.request)
            return True
        # Some endpoints refuse a schema beside tools. The schema matters more than tools that may not be called.
        if (bare := tool_forms.without_idle_tools(self.request)) is not self.request:
            self.request = bare
            return True
        if self.request.schema is not None:
            self._refused, self.request = True, structured_output.spelled_out(self.request)
            return True
        if self._is_basic or not self.request.tools or not tool_forms.SCHEMA_REFUSED.search(error.message):
            return False
        self._is_basic, self.request = True, tool_forms.with_basic_tools(self.request)
        return True

    def cheaper(self) -> bool:
        """Give up the room for thinking that only the model's name has implied, and return whether the request had any."""
        config = self._model.config
        if not config.is_output_limit_implied or meter.output_limit(self.request, config) <= ANSWER_TOKENS:
            return False
        self._is_cheaper, self.request = True, replace(self.request, max_output_tokens=ANSWER_TOKENS)
        return True

    def limit_hint(self, answer: Answer) -> str:
        """Return the hint for an answer that was cut at a limit of output tokens."""
        limit = meter.output_limit(self.request, self._model.config)
        hint = meter.how_to_raise_limit(self.request, self._model.config)
        if self._is_cheaper and limit == ANSWER_TOKENS:
            hint = f"raise the budget, which had room for only {limit} output tokens"
        if 0 < (written := (answer.usage or {}).get("completion_tokens") or 0) < limit:
            hint = f"the endpoint counts only {written} tokens, so check its own limit and context window; otherwise {hint}"
        return f"{hint}; thinking counts as output"

    def accepted(self) -> None:
        self._model.refuses_forced_tool |= self._unforced
        if self._refused and self._schema is not None:
            self._model.remember_refused(self._schema)
        if self._is_basic:
            self._model.remember_refused(self._tools)


@dataclass(slots=True)
class Exchange:
    """One call to a model, with all its attempts. `used` is their total usage so far."""

    model: SharedModel
    gate: Gate
    reserve: Reserve
    remaining_s: Callable[[], float]
    limit: Mapping[str, int] = field(default_factory=dict)
    used: Usage = field(default_factory=Usage)
    reported_requests: int = 0  # Requests with reported usage. The cost of the others is estimated.
    was_empty: bool = False  # Whether an attempt got an empty answer.
    cut_notice: str = ""  # Tells the user that the server has cut the last answer's prompt.
    warning: str = ""  # Tells the developer why the last answer may be incomplete.
    limit_hint: str = ""  # Names the limit of output tokens that has cut the last answer, if one has.

    async def chat(self, request: Request) -> dict[str, Any]:
        """Return the complete answer. Raises an error of `errors.py`, or the error of a budget, kill order or deadline."""
        await self._check(request)
        answer = await self._answer(request)
        is_unheeded = tool_forms.forces_tool(request) and not answer.tool_calls and answer.finish == "stop"
        if is_unheeded and not self.model.takes_forced_tool:
            answer = await self._answer(tool_forms.reminded(request, answer.as_message()))
        if request.schema is None or answer.tool_calls:
            return self._result(answer, None)
        value, problems = self._parsed(answer, request.schema)
        if problems and answer.finish != "length":  # A value that the limit cut in half cannot be repaired.
            answer = await self._answer(structured_output.repair(request, answer.as_message(), problems))
            value, problems = self._parsed(answer, request.schema)
        if problems:
            raise self._unstructured(answer, problems)
        return self._result(answer, value)

    async def stream(self, request: Request) -> AsyncGenerator[dict[str, Any]]:
        """Yield `{"delta": text}` parts as they arrive, then the complete answer.

        After the first text nothing is retried or repaired: the caller has read it already.
        """
        await self._check(request)
        sent, failures, answer = _AdaptiveRequest(self.model, request), 0, None
        pieces = Continuation()
        while answer is None:
            begun = False
            try:
                async with aclosing(self._streamed(pieces.request(sent.request))) as parts:
                    async for part in parts:
                        if isinstance(part, Answer):
                            answer = await self._whole(pieces, part, sent)
                        else:
                            begun = True
                            yield {"delta": part}
            except BudgetExceeded, CallLimitReached:
                if not sent.cheaper():
                    raise
            except ModelFailed as error:
                if begun:
                    self._count_on(error, failures + 1)
                    raise
                if not sent.again(error):
                    failures += 1
                    await self._pause(error, failures)
        sent.accepted()
        if request.schema is None or answer.tool_calls:
            yield self._result(answer, None)
            return
        value, problems = self._parsed(answer, request.schema)
        if problems:
            raise self._unstructured(answer, problems)
        yield self._result(answer, value)

    async def embed(self, request: embeddings.EmbedRequest) -> dict[str, Any]:
        """Return the embeddings of the request's texts. Raises the same kinds of errors as `chat`."""
        config, failures = self.model.config, 0
        if config.api == "messages":
            raise Rejected(
                f"{config.model} speaks the Messages API, which has no embeddings",
                hint="embed with a model whose endpoint has OpenAI's /embeddings",
            )
        await self._check_priced()
        bound = embeddings.bound(request, config)
        while True:
            try:
                answer = await self._paid(bound, partial(self.model.sender.embed, request))
                if (failed := embeddings.answer_error(answer.vectors, request)) is not None:
                    raise failed
            except ModelFailed as error:
                failures += 1
                await self._pause(error, failures)
            else:
                if (window := self.model.window) is not None:
                    self.cut_notice = await window.embedding_notice(request.texts, answer.usage)
                return {"vectors": answer.vectors, "usage": self.used.as_json()}

    # Attempts -------------------------------------------------------------------------------------------------------

    async def _answer(self, request: Request) -> Answer:
        """Return the first usable answer within the allowed retries."""
        sent, failures, pieces = _AdaptiveRequest(self.model, request), 0, Continuation()
        while True:
            try:
                current = pieces.request(sent.request)
                bound = meter.bound(current, self.model.config)
                piece = await self._paid(bound, partial(self.model.sender.send, current))
                answer = await self._whole(pieces, piece, sent)
            except BudgetExceeded, CallLimitReached:
                if not sent.cheaper():
                    raise
            except ModelFailed as error:
                if not sent.again(error):
                    failures += 1
                    await self._pause(error, failures)
            else:
                sent.accepted()
                if answer is not None:
                    return answer

    def _parsed(self, answer: Answer, schema: Mapping[str, Any]) -> tuple[Any, list[str]]:
        """Parse an answer and return its value and problems. If it is not JSON, later requests put the schema in the prompt."""
        value, problems = structured_output.parsed(answer.text, schema)
        if answer.finish != "length" and problems and problems[0].startswith(structured_output.NOT_JSON):
            # The endpoint ignored the schema field. Treat that as a refusal, or each later answer would need a paid repair.
            self.model.remember_refused(schema)
        return value, problems or structured_output.cut_problems(answer.text, answer.finish)

    async def _whole(self, pieces: Continuation, piece: Answer, sent: _AdaptiveRequest) -> Answer | None:
        """Return the complete answer, or None if it takes another request: the vendor paused it, or the model was silent.

        An unusable answer is paid for, and raises the error that `answer_checks.py` gives it.
        """
        if (answer := pieces.add(piece)) is None:
            return None
        request, config, window = sent.request, self.model.config, self.model.window
        limit = meter.output_limit(request, config)
        answer = tool_names.restored(answer, sent.names) if sent.names else answer
        answer = cut_at(as_declared(answer, config.done_reasons), limit)
        self.cut_notice = await window.notice(request, piece) if window else ""
        if window and window.is_ollama and not answer.has_reason:
            # Ollama omits the reason only if it has given up, as it does when a model repeats one token.
            raise broken_off(NO_REASON)
        self.limit_hint = sent.limit_hint(answer) if answer.finish == "length" else ""
        if (failed := answer_error(answer, request, limit)) is not None:
            is_cut = isinstance(failed, OutputLimitReached)
            failed.hint = self.cut_notice or (self.limit_hint if is_cut else failed.hint)
            raise failed
        if is_silent(answer) and self.model.config.retries and not self.was_empty:
            self.was_empty = True
            return None
        self.warning = ending_warning(answer, request)
        return answer

    async def _pause(self, error: ModelFailed, failures: int) -> None:
        """Wait for the next attempt, or raise `error` if this was the last."""
        self._count_on(error, failures)
        # An ordinary 429 is not retried here, since the rate limiter has already retried it. The exception is a 429 in the
        # middle of an answer. Such an attempt may have been billed, so `cost_unknown` is set.
        is_retried = error.cost_unknown if isinstance(error, RateLimited) else error.retried
        if isinstance(error, EmptyAnswer):  # A second empty answer is likely the prompt's fault.
            is_retried, self.was_empty = not self.was_empty, True
        if not is_retried or failures > self.model.config.retries:
            raise error
        seconds = pause_s(failures, error.after_s, self.model.rng)
        if seconds > PAUSE_S_MAX or seconds + ATTEMPT_S_MIN > self.remaining_s():
            raise error
        await self.model.sleep(seconds)

    def _count_on(self, error: ModelFailed, failures: int) -> None:
        error.details["attempts"] = failures + error.details.pop("refused_before", 0)
        if self.used.tokens:
            error.details["usage"] = self.used.as_json()

    async def _paid(self, bound: Bound, send: Callable[[float], Awaitable[Paid]]) -> Paid:
        """Make one attempt under its own budget reservation. `send` is called with the attempt's timeout."""
        self._check_limit(bound)
        while True:
            async with self.gate, self.reserve(**self._amounts(bound)) as held:
                try:
                    answer = await send(await self._begin(held, bound))
                except asyncio.CancelledError as cancelled:
                    if is_unsent(cancelled):
                        held.settle(**self._amounts(bound, Usage()))
                    raise
                except ModelFailed as error:
                    self._settle_failure(held, bound, error)
                    if not self.gate.failed(error) or error.cost_unknown:
                        raise
                else:
                    self._settle(held, bound, answer)
                    return answer

    async def _streamed(self, request: Request) -> AsyncGenerator[str | Answer]:
        bound, has_begun = meter.bound(request, self.model.config), False
        while not has_begun:
            self._check_limit(bound)
            async with self.gate, self.reserve(**self._amounts(bound)) as held:
                written: meter.StreamMeter | None = None  # Meters the text while the endpoint is generating.
                try:
                    timeout_s = await self._begin(held, bound)
                    written = meter.StreamMeter()
                    async with aclosing(self.model.sender.stream(request, timeout_s)) as parts:
                        async for part in parts:
                            has_begun = True
                            if isinstance(part, Answer):
                                self._settle(held, bound, part)
                                written = None
                            elif written is not None:
                                self.gate.streaming()
                                written.add(part)
                            yield part
                except (asyncio.CancelledError, GeneratorExit) as stopped:
                    if is_unsent(stopped):
                        held.settle(**self._amounts(bound, Usage()))
                    elif written is not None:
                        self.used += (usage := written.stopped(bound, self.model.config.prices))
                        held.settle(**self._amounts(bound, usage))
                    raise
                except ModelFailed as error:
                    self._settle_failure(held, bound, error)
                    if not self.gate.failed(error) or error.cost_unknown or has_begun:
                        raise

    async def _begin(self, held: HeldBudget, bound: Bound) -> float:
        """Run the last checks before an attempt is sent, and return its timeout.

        If the attempt cannot start, its budget reservation `held` is released without a charge.
        """
        try:
            await self.gate.sending()
            return self._timeout_s()
        except BaseException:
            held.settle(**self._amounts(bound, Usage()))
            raise

    def _timeout_s(self) -> float:
        left = self.remaining_s()
        if left < ATTEMPT_S_MIN:
            raise DeadlineExceeded(f"no time left to call {self.model.config.model}")
        return min(left, self.model.config.timeout_s)

    # Money ----------------------------------------------------------------------------------------------------------

    async def _check(self, request: Request) -> None:
        """Run the checks that need no budget reservation."""
        if request.schema is not None:
            structured_output.check_schema(request.schema)
        if self.model.window is not None:
            self.model.window.check(request)
        await self._check_priced()

    async def _check_priced(self) -> None:
        if self.model.config.prices is not None:
            return
        if "usd_micro" in self.limit:
            raise self._unpriced("this call has a limit of usd_micro, but the model has no prices")
        if why := await money_limit(self.reserve):
            raise self._unpriced(why)

    def _unpriced(self, why: str) -> Unpriced:
        return Unpriced(
            f"{self.model.config.model} has no price, and money is limited: {why}",
            hint="give the model `prices: {input: …, output: …}`; zeros if it is free",
        )

    def _check_limit(self, bound: Bound) -> None:
        """Raise `CallLimitReached` if another attempt could exceed the token or money `limit` that the caller set for this
        call.
        """
        for unit, spent, most in (
            ("tokens", self.used.tokens, bound.tokens),
            ("usd_micro", self.used.usd_micro, bound.usd_micro or 0),
        ):
            allowed = self.limit.get(unit)
            if allowed is not None and spent + most > allowed:
                raise CallLimitReached(
                    f"this call may use {figure(unit, allowed)} {unit_name(unit)}, has used {figure(unit, spent)}, "
                    f"and may need {figure(unit, most)} more",
                    hint="raise the limit, or lower max_output_tokens",
                    unit=unit,
                    limit=allowed,
                    spent=spent,
                    wanted=most,
                )

    @staticmethod
    def _amounts(bound: Bound, used: Usage | None = None) -> dict[str, int]:
        """Return the budget amounts to reserve for `bound`, or the amounts to charge if `used` is given.

        The result omits `usd_micro` if the model has no price and no cost was reported.
        """
        tokens, usd_micro = (used or bound).tokens, (used or bound).usd_micro or 0
        has_money = usd_micro or bound.usd_micro is not None
        return {"tokens": tokens, "usd_micro": usd_micro} if has_money else {"tokens": tokens}

    def _settle(self, held: HeldBudget, bound: Bound, answer: Answer | embeddings.Embeddings) -> None:
        usage = meter.measured(answer.usage, bound, self.model.config)
        self.used += usage
        self.reported_requests += usage.reported
        self.gate.answered(usage)
        held.settle(**self._amounts(bound, usage))

    def _settle_failure(self, held: HeldBudget, bound: Bound, error: ModelFailed) -> None:
        if error.cost_unknown:
            self.used += bound.as_usage()  # The reservation is not settled, so it counts as spent in full.
        else:
            held.settle(**self._amounts(bound, Usage()))

    def _result(self, answer: Answer, value: Any) -> dict[str, Any]:
        return {
            "text": answer.text,
            "tool_calls": [call.as_json() for call in answer.tool_calls],
            "parsed": value,
            "finish": answer.finish,
            "usage": self.used.as_json(),
            "message": answer.as_message(),
            **({"citations": list(answer.citations)} if answer.citations else {}),
            **({"sources": list(answer.sources)} if answer.sources else {}),
        }

    def _unstructured(self, answer: Answer, problems: list[str]) -> Unstructured:
        cut = answer.finish == "length"
        return Unstructured(
            f"{self.model.config.model} did not answer with a value that fits the schema: {'; '.join(problems)}",
            hint=f"its answer was cut at the limit: {self.limit_hint}" if cut else "",
            problems=problems,
            usage=self.used.as_json(),
        )


# Continues an answer that the vendor has paused. Pure.
#
# Anthropic ends a long search with `pause_turn`, and continues when that answer is sent back (the `anthropic` package,
# `Message.stop_reason`). Each continuation is a request with its own reservation. The caller gets all pieces as one answer.


# A vendor may pause an answer during a long web search. This is the maximum number of requests to continue one answer. Each
# such request sends all earlier search results again.
CONTINUATIONS_MAX = 10


class Continuation:
    """Gathers the pieces of one answer."""

    def __init__(self) -> None:
        self._paused: Answer | None = None
        self._count = 0

    def request(self, first: Request) -> Request:
        """Return the next request to send: `first`, with the paused answer so far appended if there is one."""
        if self._paused is None:
            return first
        return replace(first, messages=(*first.messages, self._paused.as_message()))

    def add(self, piece: Answer) -> Answer | None:
        """Return the whole answer, or None while it is paused. Raises `OutputLimitReached`."""
        answer = piece if self._paused is None else _joined(self._paused, piece)
        if answer.finish != PAUSED:
            return answer
        if answer.tool_calls:  # Stop here: the answer cannot be sent back until its tool calls have results.
            return replace(answer, finish="tool_calls")
        if self._count >= CONTINUATIONS_MAX:
            raise OutputLimitReached(
                f"the answer is still paused ({PAUSED}) after {CONTINUATIONS_MAX} continuations, which is the limit",
                hint="ask a narrower question",
            )
        self._paused, self._count = answer, self._count + 1
        return None


def _joined(first: Answer, second: Answer) -> Answer:
    extra = {name: value for name, value in {**first.extra, **second.extra}.items() if name != "content"}
    if PARTS in extra:
        extra[PARTS] = [*_parts(first), *_parts(second)]
    check_extra_size(extra)
    moved = (
        citation | {index: citation[index] + len(first.text) for index in ("start_index", "end_index")}
        for citation in second.citations
    )
    return replace(
        second,
        text=first.text + second.text,
        extra=extra,
        citations=(*first.citations, *moved),
        sources=tuple(dict.fromkeys((*first.sources, *second.sources))),
    )


def _parts(piece: Answer) -> list[Any]:
    return piece.extra.get(PARTS) or [{"type": "text", "chars": len(piece.text)}]
